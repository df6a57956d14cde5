"""Speculative decoding on a GPU gives the same responses, and waits once for each pass."""

import pytest

from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.speculation.draft_model import DraftModel
from tests.support.llm import speculation
from tests.support.llm.generation import run_together, tiny, words
from tests.support.llm.speculation import _free_drafts as _free_drafts


@pytest.mark.parametrize("kind", ["gemma3_text", pytest.param("bloom", marks=pytest.mark.slow)])
def test_responses_and_their_cached_prefixes_stay_the_same(gpu, monkeypatch, kind):
    speculation.check_conversations(monkeypatch, tiny(kind).cuda())


def test_a_pass_with_a_draft_waits_once_and_uses_fused_attention(gpu):
    engine = Engine(tiny().cuda(), words())
    engine.add(speculation.REPEATING)
    while len(engine.step()) == 1:
        pass
    with gpu.count() as counts:
        assert len(engine.step()) > 1
    assert (counts.waits, counts.attention) == (1, {"fused": 2})


@pytest.mark.usefixtures("_free_drafts")
def test_a_draft_model_draws_the_same_random_numbers(gpu):
    options = EngineOptions(draft=DraftModel(tiny().cuda())), speculation.PLAIN
    engines = (Engine(tiny().cuda(), words(), each) for each in options)
    responses = (run_together(engine, speculation.REQUESTS[2:]) for engine in engines)
    num_accepted, num_drafted = speculation.check_same(*responses)
    assert num_accepted == num_drafted > 30
