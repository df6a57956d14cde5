"""Who meets, and what payload on the table."""

from __future__ import annotations

import torch

from coterie.sync.codecs import ErrorFeedback, Int8, Pack, PowerSGD
from coterie.sync.exchange import RoundContext
from coterie.types import StepContext


def context(pack: Pack | None) -> RoundContext:
    return RoundContext("a", ("a", "b"), {"a": 3.0, "b": 5.0}, torch.zeros(2), pack, StepContext())


def test_codec_with_and_without_feedback() -> None:
    assert context(Int8()).codec == context(ErrorFeedback(Int8())).codec == Int8()
    assert context(None).codec is None
    assert context(ErrorFeedback(PowerSGD())).codec is None
