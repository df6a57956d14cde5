"""The key `task.precision`, which every kind of task has. No torch is imported."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

PrecisionName = Literal["auto", "float32", "bfloat16", "float16"]
Precision = Annotated[
    PrecisionName,
    Field(
        description="The precision of training. With `auto`, only pretrained models use 16 bits, "
        "and only on a GPU.",
        exclude_if=lambda name: name == "auto",  # Stored jobs keep their digests.
    ),
]
