"""Samples and scores tokens on the device that holds their logits."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from coterie.llm.generation.device_sampling import draw_tokens, score_tokens
from coterie.llm.generation.request import Draw, Sampled, Target
from coterie.llm.generation.sampling import sample_output, score


@torch.inference_mode()
def choose_tokens(rows: Sequence[tuple[Tensor, Draw | Target]]) -> list[Sampled | Exception]:
    """Return the token for each vector of logits, or the error that ends only its response.

    >>> choose_tokens([(torch.zeros(1), Target(0, num_top=0))])
    [Sampled(token=0, logprob=0.0, top=())]
    """
    if all(logits_V.is_cpu for logits_V, _ in rows):
        return [_on_cpu(*row) for row in rows]
    draws = [(logits_V, how) for logits_V, how in rows if isinstance(how, Draw)]
    targets = [(logits_V, how) for logits_V, how in rows if isinstance(how, Target)]
    drawn = iter(draw_tokens([v for v, _ in draws], [how for _, how in draws]))
    scored = iter(score_tokens([v for v, _ in targets], [how for _, how in targets]))
    return [next(drawn if isinstance(how, Draw) else scored) for _, how in rows]


def _on_cpu(logits_V: Tensor, how: Draw | Target) -> Sampled | Exception:
    values_V = logits_V.float().numpy()
    try:
        return sample_output(values_V, *how) if isinstance(how, Draw) else score(values_V, *how)
    except Exception as error:
        return error
