"""Requests and checks for speculative decoding."""

import copy
import random
from dataclasses import replace

import pytest

from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.request import Draft, Request, Sampling
from coterie.llm.generation.speculation.speculator import Speculator
from tests.support.llm.generation import GREEDY, run_together, words
from tests.support.llm.generation_paths import random_tokens

PLAIN = EngineOptions(speculates=False)
PENALTIES = Sampling(seed=1, top_p=0.9, repetition_penalty=1.3, frequency_penalty=0.2)
REQUESTS = [
    Request(random_tokens(70, 0), PENALTIES, logprobs=2, ignore_eos=True),  # fills the context
    Request(random_tokens(100, 1), GREEDY, 41, logprobs=0, prompt_logprobs=0, ignore_eos=True),
    Request(random_tokens(3, 2), Sampling(seed=2), 60, logprobs=0, ignore_eos=True),
]
REPEATING = Request((5,), Sampling(0, logit_bias=((5, 100),)), 100, logprobs=0)


def draft_from(monkeypatch, requests, responses, wrong=range(32)):
    """Draft the expected responses in random lengths, with a mistake in every sixth token."""
    chance = random.Random(0)
    texts = {
        request: [*request.prompt, *(output.token for output in outputs), *[1] * 40]
        for request, outputs in zip(requests, responses, strict=True)
    }

    def draft(response, room):
        rest = texts[response.request][len(response.sequence.tokens) :][:32]
        tokens = tuple(each if chance.randrange(6) else chance.choice(wrong) for each in rest)
        size = min(room, chance.randrange(10))
        return Draft(tokens[:size], following=tokens[size:])

    def propose(self, rooms, costs, max_drafted, open_responses):
        return {key: draft(open_responses[key], room) for key, room in rooms.items()}

    monkeypatch.setattr(Speculator, "_propose", propose)


def check_same(found, expected):
    """Compare responses, and return how many tokens were accepted and drafted."""
    found, expected = ([o for outputs in each for o in outputs] for each in (found, expected))
    for name in ("token", "text", "finish_reason", "stop"):
        assert [getattr(o, name) for o in found] == [getattr(o, name) for o in expected]
    for one, other in zip(found, expected, strict=True):
        assert one.logprob == pytest.approx(other.logprob, abs=1e-3)
        assert dict(one.top_logprobs) == pytest.approx(dict(other.top_logprobs), abs=1e-3)
    return sum(o.was_drafted for o in found), sum(o.num_drafted_tokens for o in found)


def check_conversations(monkeypatch, model, can_rewind=True):
    plain, engine = Engine(copy.deepcopy(model), words(), PLAIN), Engine(model, words())
    requests = [replace(REQUESTS[0], max_tokens=80), *REQUESTS[1:]]
    draft_from(monkeypatch, requests, expected := run_together(plain, requests))
    num_accepted, num_drafted = check_same(run_together(engine, requests), expected)
    assert 0 < num_accepted < num_drafted if can_rewind else not num_drafted
    turns = [
        Request((*request.prompt, *(o.token for o in outputs), 3, 4), GREEDY, 1, logprobs=0)
        for request, outputs in zip(requests, expected, strict=True)
    ]
    draft_from(monkeypatch, turns, expected := run_together(plain, turns))
    check_same(found := run_together(engine, turns), expected)
    assert [o.num_cached_tokens for (o,) in found] == [o.num_cached_tokens for (o,) in expected]


@pytest.fixture
def _free_drafts(monkeypatch):
    policy = "coterie.llm.generation.speculation.policy"
    monkeypatch.setattr(f"{policy}.PassCosts.draft_step", 0.0)
    monkeypatch.setattr(
        f"{policy}.Acceptance.rate", property(lambda self: 0.7 * (self.prior == 0.7))
    )
