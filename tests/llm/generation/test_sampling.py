import numpy as np
import pytest

from coterie.llm.generation.request import (
    ContextExceeded,
    InvalidRequest,
    Limits,
    Request,
    Sampling,
)
from coterie.llm.generation.sampling import log_probabilities, sample

LOGITS = np.log(np.array([0.1, 0.5, 0.15, 0.25], np.float32)) + 3


@pytest.mark.parametrize(
    ("options", "weights"),
    [
        ({}, [0.1, 0.5, 0.15, 0.25]),
        ({"temperature": 0.5}, [0.01, 0.25, 0.0225, 0.0625]),
        ({"temperature": 1e-30}, [0, 1, 0, 0]),
        ({"top_k": 3}, [0, 0.5, 0.15, 0.25]),
        ({"top_k": 99}, [0.1, 0.5, 0.15, 0.25]),
        ({"top_p": 0.7}, [0, 0.5, 0, 0.25]),
        ({"top_p": 0}, [0, 1, 0, 0]),
        ({"top_k": 2, "top_p": 0.6}, [0, 1, 0, 0]),
        ({"min_p": 0.25}, [0, 0.5, 0.15, 0.25]),
        ({"logit_bias": ((1, -100),)}, [0.1, 0, 0.15, 0.25]),
    ],
)
def test_tokens_follow_the_requested_distribution(options, weights):
    tokens = [sample(LOGITS, Sampling(**options, seed=seed), [0], 1) for seed in range(1000)]
    shares, expected = np.bincount(tokens, minlength=4) / 1000, np.array(weights) / sum(weights)
    assert shares == pytest.approx(expected, abs=0.05)
    assert not shares[expected == 0].any()


def test_the_choice_depends_on_the_seed_and_the_position():
    def tokens(seed):
        return [sample(LOGITS, Sampling(seed=seed), [0] * size, 1) for size in range(1, 30)]

    assert tokens(-1) == tokens(-1) != tokens(2)
    assert len(set(tokens(2))) > 1


@pytest.mark.parametrize(
    ("options", "tokens", "expected"),
    [
        ({"presence_penalty": 1}, [1], 1),  # the prompt does not count
        ({"presence_penalty": 1}, [0, 1], 3),
        ({"presence_penalty": 0.4}, [0, 1, 1], 1),
        ({"frequency_penalty": 0.4}, [0, 1, 1], 3),
        ({"repetition_penalty": 2}, [1], 3),
    ],
)
def test_penalties(options, tokens, expected):
    assert sample(LOGITS, Sampling(temperature=0, **options), tokens, 1) == expected


def test_log_probabilities_are_normalised_and_sorted():
    logprob, top = log_probabilities(LOGITS, 0, 20)
    assert np.exp(logprob) == pytest.approx(0.1, rel=1e-5)
    assert [token for token, _ in top] == [1, 3, 2, 0]
    assert log_probabilities(LOGITS, 1, 0) == (top[0][1], ())


@pytest.mark.parametrize(
    ("parameter", "make"),
    [
        ("temperature", lambda: Request((1,), Sampling(temperature=float("nan")))),
        ("logit_bias", lambda: Request((1,), Sampling(logit_bias=((4, 1.0),)))),
        ("prompt", lambda: Request(())),
        ("prompt", lambda: Request((-1,))),
        ("max_tokens", lambda: Request((1,), max_tokens=0)),
        ("stop", lambda: Request((1,), stop=("",))),
        ("logprobs", lambda: Request((1,), logprobs=21)),
    ],
)
def test_an_invalid_request_names_its_parameter(parameter, make):
    with pytest.raises(InvalidRequest) as raised:
        Limits(context_tokens=8, vocabulary_size=4).check(make())
    assert raised.value.parameter == parameter


def test_a_prompt_must_leave_room_for_a_token():
    Limits(8, 4).check(Request((1,) * 7))
    with pytest.raises(ContextExceeded, match="too long: 8 tokens"):
        Limits(8, 4).check(Request((1,) * 8))
