"""Chooses tokens and computes log-probabilities on a GPU, by the rules of `sampling`.

All rows share each kernel, and only the results are copied to the host. A row's token still depends
on no other row: its noise is a function of its seed and position, and weights are summed as
integers, for which the order of the additions has no effect. The noise differs from that of the
CPU. Nothing is computed in float64, which Apple's GPUs lack.

Shape suffixes: R rows, V tokens of the vocabulary, K the most likely ones, P penalised logits.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from coterie.llm.generation.request import (
    MAX_LOGPROBS,
    Draw,
    GenerationError,
    Sampled,
    Sampling,
    Target,
)
from coterie.llm.generation.sampling import MIN_TEMPERATURE, NO_TOKEN, NOT_FINITE, has_penalties
from coterie.machine.compute.host_copies import to_device

WEIGHT_UNITS = 2.0**38  # A weight is at most 1, so 2**24 of them fit into an int64.
TO_FRACTION = (1 - 2.0**-24) * 2.0**-63  # turns the magnitude of an int64 into a value below 1


class _Row(NamedTuple):
    """A draw under one mask. A mask with an unforced token takes three rows."""

    logits_V: Tensor
    draw: Draw
    bits: bytes | None


class _Result(NamedTuple):
    sampled: Sampled
    is_finite: bool
    has_token: bool


def draw_tokens(logits: Sequence[Tensor], draws: Sequence[Draw]) -> list[Sampled | Exception]:
    """Choose a token from each vector of logits, with one wait for the device."""
    groups = [[_Row(v, d, bits) for bits in _masks(d)] for v, d in zip(logits, draws, strict=True)]
    if not (rows := [row for group in groups for row in group]):
        return []
    logits_RV = torch.stack([row.logits_V for row in rows]).float()
    scores_RV = _penalized(_masked(logits_RV, [row.bits for row in rows]), rows)
    best_R1, greedy_R1 = scores_RV.max(1, keepdim=True)
    tokens_R1 = greedy_R1
    if any(row.draw.sampling.temperature >= MIN_TEMPERATURE for row in rows):
        tokens_R1 = _sample(scores_RV - best_R1, greedy_R1, [row.draw for row in rows])
    temperatures = [row.draw.sampling.logprob_temperature for row in rows]
    if {*temperatures} != {1}:
        logits_RV = logits_RV / _upload(temperatures, torch.float32, logits_RV)[:, None]
    results = _read(logits_RV, tokens_R1, best_R1, [row.draw.num_top for row in rows])
    return [_decide([next(results) for _ in group], group[0].draw) for group in groups]


def score_tokens(logits: Sequence[Tensor], targets: Sequence[Target]) -> list[Sampled | Exception]:
    """Describe a given token of each vector of logits, with one wait for the device."""
    if not targets:
        return []
    logits_RV = torch.stack([*logits]).float()
    tokens_R1 = _upload([[each.token] for each in targets], torch.long, logits_RV)
    results = _read(logits_RV, tokens_R1, tokens_R1, [each.num_top for each in targets])
    return [each.sampled if each.is_finite else GenerationError(NOT_FINITE) for each in results]


def _masks(draw: Draw) -> list[bytes | None]:
    """Return the draw's mask, and for an unforced token also no mask and one without the token."""
    if draw.mask is None:
        return [None]
    bits, token = draw.mask
    if token is None or not draw.mask.allows(token):
        return [bits]
    without = bytearray(bits)
    without[token // 8] ^= 1 << token % 8
    return [bits, None, bytes(without)]


def _decide(results: Sequence[_Result], draw: Draw) -> Sampled | Exception:
    result, *others = results
    if not result.is_finite:
        return GenerationError(NOT_FINITE)
    if others and draw.mask and result.sampled.token == draw.mask.unforced:
        unmasked, without = others
        result = result if unmasked.sampled.token == result.sampled.token else without
    return result.sampled if result.has_token else GenerationError(NO_TOKEN)


def _masked(logits_RV: Tensor, masks: Sequence[bytes | None]) -> Tensor:
    if all(bits is None for bits in masks):
        return logits_RV
    num_rows, size = logits_RV.shape
    width = -(-size // 8)
    joined = b"".join(
        b"\xff" * width if b is None else b[:width].ljust(width, b"\0") for b in masks
    )
    bytes_R = to_device(torch.frombuffer(bytearray(joined), dtype=torch.uint8), logits_RV.device)
    bits = bytes_R.view(num_rows, width, 1) & _upload(
        [1 << n for n in range(8)], torch.uint8, bytes_R
    )
    return logits_RV.masked_fill(bits.view(num_rows, -1)[:, :size] == 0, -torch.inf)


def _penalized(logits_RV: Tensor, rows: Sequence[_Row]) -> Tensor:
    places = []
    terms = []
    for index, row in enumerate(rows):
        if has_penalties(row.draw.sampling) or row.draw.sampling.logit_bias:
            tokens_P, terms_3P = _penalties(row.draw)
            places.append(tokens_P + index * logits_RV.shape[1])
            terms.append(terms_3P)
    if not sum(map(len, places)):
        return logits_RV
    places_P = _upload(np.concatenate(places), torch.long, logits_RV)
    repetition_P, additive_P, bias_P = _upload(np.concatenate(terms, 1), torch.float32, logits_RV)
    seen_P = logits_RV.view(-1).index_select(0, places_P)
    seen_P = torch.where(seen_P > 0, seen_P / repetition_P, seen_P * repetition_P)
    seen_P = seen_P.sub_(additive_P).add_(bias_P)
    return logits_RV.view(-1).scatter(0, places_P, seen_P).view(logits_RV.shape)


def _penalties(draw: Draw) -> tuple[Any, Any]:
    """Return the tokens whose logits change, each with its repetition penalty, offset and bias."""
    sampling = draw.sampling
    seen = np.array(draw.tokens if has_penalties(sampling) else [], np.int64)
    biased = np.array([token for token, _ in sampling.logit_bias], np.int64)
    tokens_P, places = np.unique(np.concatenate([seen, biased]), return_inverse=True)
    terms_3P = np.zeros((3, len(tokens_P)))
    terms_3P[0] = 1
    terms_3P[0, places[: len(seen)]] = sampling.repetition_penalty
    counts_P = np.bincount(places[: len(seen)][draw.num_prompt :], minlength=len(tokens_P))
    terms_3P[1] = sampling.presence_penalty * (counts_P > 0) + sampling.frequency_penalty * counts_P
    np.add.at(terms_3P[2], places[len(seen) :], [bias for _, bias in sampling.logit_bias])
    return tokens_P, terms_3P


def _sample(shifted_RV: Tensor, greedy_R1: Tensor, draws: Sequence[Draw]) -> Tensor:
    """Sample with the Gumbel-max trick from scores whose maximum is 0, and overwrite them."""
    samplings = [each.sampling for each in draws]
    temperatures = [[max(each.temperature, MIN_TEMPERATURE)] for each in samplings]
    weights_RV = shifted_RV.div_(_upload(temperatures, torch.float32, shifted_RV)).exp_()
    if (smallest_R1 := _smallest_kept(weights_RV, samplings)) is not None:
        weights_RV.masked_fill_(weights_RV < smallest_R1, 0)
    # A product of two random words, modulo 2**64, stands for a random word of its own.
    keys_R1 = _upload([[_key(each)] for each in draws], torch.long, weights_RV)
    words_RV = keys_R1 * _token_words(weights_RV.shape[1], weights_RV.device)
    negative_noise_RV = words_RV.float().abs_().mul_(-TO_FRACTION).log1p_()
    tokens_R1 = weights_RV.div_(negative_noise_RV).argmin(1, keepdim=True)
    if not any(are_greedy := [each.temperature < MIN_TEMPERATURE for each in samplings]):
        return tokens_R1
    return torch.where(_upload(are_greedy, torch.bool, tokens_R1)[:, None], greedy_R1, tokens_R1)


def _smallest_kept(weights_RV: Tensor, samplings: Sequence[Sampling]) -> Tensor | None:
    """Return the smallest weight of each row that passes top-k, top-p and min-p."""
    size = weights_RV.shape[1]
    counts = [min(each.top_k or size * (each.top_p < 1), size) for each in samplings]
    if not any(counts) and not any(each.min_p for each in samplings):
        return None
    values = [
        [s.min_p, s.top_p, s.top_p == 1, n > 0] for s, n in zip(samplings, counts, strict=True)
    ]
    min_p, top_p, keeps_all, is_cut = _upload(values, torch.float32, weights_RV).chunk(4, 1)
    if not any(counts):
        return min_p
    largest_RK = weights_RV.topk(max(counts)).values
    last_R1 = _upload([[max(count - 1, 0)] for count in counts], torch.long, weights_RV)
    if any(each.top_p < 1 for each in samplings):
        sums_RK = (largest_RK * WEIGHT_UNITS).long().cumsum(1)
        wanted_R1 = sums_RK.gather(1, last_R1) * (top_p + keeps_all)  # twice the total keeps all
        last_R1 = last_R1.minimum((sums_RK < wanted_R1).sum(1, keepdim=True))
    return torch.maximum(largest_RK.gather(1, last_R1).mul_(is_cut), min_p)


def _key(draw: Draw) -> int:
    digest = hashlib.sha256(f"{draw.sampling.seed % 2**64} {len(draw.tokens)}".encode()).digest()
    return int.from_bytes(digest[:8], "little", signed=True) | 1


@cache
def _token_words(size: int, device: torch.device) -> Tensor:
    words = np.frombuffer(hashlib.shake_128(b"sampling").digest(8 * size), "<i8") | 1
    return to_device(torch.from_numpy(words), device)


def _read(
    logits_RV: Tensor, tokens_R1: Tensor, best_R1: Tensor, nums_top: Sequence[int | None]
) -> Iterator[_Result]:
    """Copy the tokens and the requested log-probabilities to the host, all as float32."""
    columns = [tokens_R1, logits_RV.amax(1, keepdim=True), best_R1]
    if any(each is not None for each in nums_top):
        logprobs_RV = logits_RV.log_softmax(1)
        columns.append(logprobs_RV.gather(1, tokens_R1))
        if any(nums_top):  # With a fixed number, no other request decides which ties are kept.
            columns += logprobs_RV.topk(min(MAX_LOGPROBS, logits_RV.shape[1]))
    table = torch.cat([each.float() for each in columns], 1).tolist()
    for (token, largest, best, *rest), num_top in zip(table, nums_top, strict=True):
        sampled = Sampled(int(token))
        if num_top is not None:
            logprob, *top = rest
            pairs = zip(map(int, top[len(top) // 2 :]), top[: len(top) // 2], strict=True)
            ordered = sorted(pairs, key=lambda pair: (-pair[1], pair[0]))
            sampled = Sampled(int(token), logprob, tuple(ordered[:num_top]))
        yield _Result(sampled, math.isfinite(largest), best > -math.inf)


def _upload(values: Any, dtype: torch.dtype, like: Tensor) -> Tensor:
    return to_device(torch.as_tensor(values, dtype=dtype, device="cpu"), like.device)
