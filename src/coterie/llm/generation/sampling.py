"""Chooses the next token from a model's logits on the CPU.

The random numbers depend only on the request's seed and the token's position. A response is
therefore the same in any batch and on any replica, as long as the logits are.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from coterie.llm.generation.request import GenerationError, Mask, Sampled, Sampling

Logits = NDArray[np.float32]

MIN_TEMPERATURE = 1e-5  # Dividing by less could overflow, and the choice is greedy anyway.
NOT_FINITE = (
    "The model computed logits that are not finite. Check whether its training diverged. On a GPU, "
    "set COTERIE_PRECISION to bfloat16 or float32."
)
NO_TOKEN = (
    "The model has no token that continues the response under its schema. Simplify the schema."
)


def sample_output(
    logits_V: Logits,
    sampling: Sampling,
    tokens: list[int],
    num_prompt: int,
    num_top: int | None,
    mask: Mask | None = None,
) -> Sampled:
    """Choose the next token, or raise `GenerationError` if the logits are not finite.

    The mask does not affect log-probabilities.
    """
    _check_finite(logits_V)
    masked_V = logits_V if mask is None else _masked(logits_V, mask.bits)
    token = sample(masked_V, sampling, tokens, num_prompt)
    if mask and token == mask.unforced and token != sample(logits_V, sampling, tokens, num_prompt):
        masked_V[token] = -np.inf
        token = sample(masked_V, sampling, tokens, num_prompt)
    if num_top is None:
        return Sampled(token)
    if sampling.logprob_temperature != 1:
        logits_V = logits_V / np.float32(sampling.logprob_temperature)
    return Sampled(token, *log_probabilities(logits_V, token, num_top))


def score(logits_V: Logits, token: int, num_top: int) -> Sampled:
    """Describe a token of a prompt, or raise `GenerationError` if the logits are not finite."""
    _check_finite(logits_V)
    return Sampled(token, *log_probabilities(logits_V, token, num_top))


def _check_finite(logits_V: Logits) -> None:
    if not np.isfinite(logits_V.max()):
        raise GenerationError(NOT_FINITE)


def has_penalties(sampling: Sampling) -> bool:
    """Check whether sampling reads the earlier tokens, and not just their number."""
    has_additive = bool(sampling.presence_penalty or sampling.frequency_penalty)
    return has_additive or sampling.repetition_penalty != 1


def sample(logits_V: Logits, sampling: Sampling, tokens: list[int], num_prompt: int) -> int:
    """Choose the token that follows `tokens`, of which the first `num_prompt` are the prompt.

    >>> sample(np.array([0.0, 2.0, 1.0], np.float32), Sampling(temperature=0), [0], 1)
    1
    """
    scores_V = _penalized(logits_V, sampling, tokens, num_prompt)
    if sampling.temperature < MIN_TEMPERATURE:
        return int(scores_V.argmax())
    scores_V -= scores_V.max()
    scores_V /= sampling.temperature
    weights_V = np.exp(scores_V, out=scores_V)
    weights_V *= weights_V >= _smallest_kept(weights_V, sampling)
    # With the Gumbel-max trick, rounding errors in the logits rarely change the choice. In a
    # cumulative distribution they would shift the intervals of all later tokens.
    generator = np.random.default_rng([sampling.seed % 2**64, len(tokens)])
    noise_V = generator.standard_exponential(len(weights_V))
    return int(np.divide(weights_V, noise_V, out=noise_V).argmax())


def log_probabilities(
    logits_V: Logits, token: int, num_top: int
) -> tuple[float, tuple[tuple[int, float], ...]]:
    """Return the log-probability of a token, and the most likely tokens with theirs."""
    shifted_V = logits_V - logits_V.max()
    logprobs_V = shifted_V - math.log(np.exp(shifted_V).sum(dtype=np.float64))
    num_top = min(num_top, len(logprobs_V))
    top = np.argpartition(logprobs_V, -num_top)[-num_top:].tolist() if num_top else []
    top.sort(key=lambda each: (-logprobs_V[each], each))
    return float(logprobs_V[token]), tuple((each, float(logprobs_V[each])) for each in top)


def _masked(logits_V: Logits, bits: bytes) -> Logits:
    """Rule out tokens, including those that only pad the model's vocabulary."""
    bits_V = np.unpackbits(np.frombuffer(bits, np.uint8), count=len(logits_V), bitorder="little")
    masked_V: Logits = np.where(bits_V.view(bool), logits_V, np.float32(-np.inf))
    if masked_V.max() == -np.inf:
        raise GenerationError(NO_TOKEN)
    return masked_V


def _penalized(logits_V: Logits, sampling: Sampling, tokens: list[int], num_prompt: int) -> Logits:
    """Apply the repetition penalty as transformers does, and the others as OpenAI does."""
    scores_V = logits_V.copy()
    if (penalty := sampling.repetition_penalty) != 1:
        seen = scores_V[tokens]
        scores_V[tokens] = np.where(seen > 0, seen / penalty, seen * penalty)
    if (sampling.presence_penalty or sampling.frequency_penalty) and len(tokens) > num_prompt:
        generated, counts = np.unique(tokens[num_prompt:], return_counts=True)
        scores_V[generated] -= sampling.presence_penalty + sampling.frequency_penalty * counts
    for token, bias in sampling.logit_bias:
        scores_V[token] += bias
    return scores_V


def _smallest_kept(weights_V: Logits, sampling: Sampling) -> float:
    """Return the smallest weight that passes top-k, top-p and min-p. The largest weight is 1."""
    if not sampling.top_k and sampling.top_p == 1:
        return sampling.min_p
    if sampling.top_k:
        weights_V = np.partition(weights_V, -min(sampling.top_k, len(weights_V)))[-sampling.top_k :]
    total = weights_V.sum(dtype=np.float64)
    # Sorting is slow, and the tokens below this floor together weigh less than top-p drops.
    floor = np.float32(0.5 * (1 - sampling.top_p) * total / len(weights_V))
    kept = np.sort(weights_V[weights_V >= floor])[::-1]
    if sampling.top_p < 1:
        kept = kept[: np.searchsorted(kept.cumsum(dtype=np.float64), sampling.top_p * total) + 1]
    return max(float(kept[-1]), sampling.min_p)
