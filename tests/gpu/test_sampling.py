"""Sampling on a GPU follows the rules of the CPU, and a row depends on no other."""

import numpy as np
import pytest
import torch

from coterie.llm.generation import sampling
from coterie.llm.generation.choose_tokens import choose_tokens
from coterie.llm.generation.request import Draw, Mask, Sampling, Target

LOGITS = torch.tensor([0.1, 0.5, 0.15, 0.25]).log() + 3
OPTIONS = [
    {},
    {"temperature": 0.5},
    {"temperature": 0},
    {"top_k": 3},
    {"top_k": 99},
    {"top_p": 0.7},
    {"top_p": 0},
    {"top_k": 2, "top_p": 0.6},
    {"min_p": 0.25},
    {"logit_bias": ((1, -100), (0, 0.5), (0, 0.5))},
    {"repetition_penalty": 1.5, "presence_penalty": 0.3, "frequency_penalty": 0.2},
]


@pytest.fixture(autouse=True)
def _like_a_mac(gpu):
    gpu.configure(no_float64=True)


def tokens_of(logits, draws):
    return [each.token for each in choose_tokens([(logits, draw) for draw in draws])]


def bits(*tokens, size=4):
    return np.packbits(np.isin(np.arange(size), tokens), bitorder="little").tobytes()


@pytest.mark.parametrize("options", OPTIONS)
def test_tokens_have_the_distribution_of_the_cpu(options):
    settings, history = Sampling(**options), [0, 1, 1, 3]
    scores = sampling._penalized(LOGITS.numpy(), settings, history, 1)
    weights = np.exp((scores - scores.max()) / max(settings.temperature, 1e-3))
    weights *= weights >= sampling._smallest_kept(weights, settings)
    draws = [Draw(Sampling(**options, seed=seed), history, 1, None) for seed in range(3000)]
    found = np.bincount(tokens_of(LOGITS.cuda(), draws), minlength=4) / len(draws)
    assert found == pytest.approx(weights / weights.sum(), abs=0.03)
    assert not found[weights == 0].any()


def test_the_noise_is_uniform_over_tokens_and_independent_between_positions():
    size, num = 64, 6400
    draws = [Draw(Sampling(seed=0), range(position), 0, None) for position in range(num)]
    tokens = np.array(tokens_of(torch.zeros(size, device="cuda"), draws))
    for values in (tokens, tokens[::2] % 8 * 8 + tokens[1::2] % 8):
        expected = len(values) / size
        chi_square = ((np.bincount(values, minlength=size) - expected) ** 2 / expected).sum()
        assert chi_square < 104  # the quantile 0.999 for 63 degrees of freedom


def test_a_row_is_the_same_alone_and_beside_any_others(gpu):
    logits = torch.randn(2 * len(OPTIONS), 301, generator=torch.Generator().manual_seed(0)).cuda()
    masks = [None, Mask(bits(*range(0, 290, 3), size=290), unforced=3)]
    draws = [
        Draw(Sampling(**options, seed=-n), [n, 5, 5], 1, [None, 0, 3][n % 3], mask)
        for n, options in enumerate(OPTIONS)
        for mask in masks
    ]
    rows = [*zip(logits, draws, strict=True)]
    with gpu.count() as counts:
        together = choose_tokens(rows)
    assert together == [choose_tokens([row])[0] for row in rows]
    assert counts.waits == 1, counts.places
    assert all(each.token % 3 == 0 and each.token < 290 for each in together[1::2])


def test_greedy_choices_errors_and_log_probabilities_are_those_of_the_cpu():
    greedy, broken = Sampling(temperature=0), torch.tensor([0, torch.nan, 0, 0])
    rows = [
        (LOGITS, Draw(greedy, [0], 1, 3)),
        (LOGITS, Target(2, 20)),
        (LOGITS, Draw(Sampling(0.5, top_k=1, scales_logprobs=True), [0], 1, 3)),
        (broken, Draw(Sampling(top_p=0.5), [0], 1, 1)),
        (broken, Target(2, 0)),
        (LOGITS, Draw(Sampling(top_k=2), [0], 1, None, Mask(bits()))),
        (LOGITS, Draw(greedy, [0], 1, 0, Mask(bits(0, 3), unforced=3))),
        (LOGITS, Draw(greedy, [0], 1, 0, Mask(bits(0, 1), unforced=1))),
        (LOGITS, Draw(greedy, [0], 1, 0, Mask(bits(0, 2), unforced=1))),
        (LOGITS - 9, Draw(Sampling(temperature=0, repetition_penalty=2), [1], 1, None)),
        (LOGITS, Draw(Sampling(temperature=0, frequency_penalty=0.4), [3, 1, 1], 1, None)),
    ]
    on_gpu = choose_tokens([(logits.cuda(), how) for logits, how in rows])
    for found, expected in zip(on_gpu, choose_tokens(rows), strict=True):
        if isinstance(expected, Exception):
            assert repr(found) == repr(expected)
        else:
            assert found[:2] == pytest.approx(expected[:2], abs=1e-5)
            assert [*dict(found.top)] == [*dict(expected.top)]
            assert dict(found.top) == pytest.approx(dict(expected.top), abs=1e-5)
