"""The signature of a model: what its training data reveals about its inputs.

Remote agents report it too, so it contains only plain values and never names code.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, FiniteFloat, ValidationError

from coterie.config.chat_options import TemplateOptions
from coterie.config.fields import omitted_if_none
from coterie.runs.folder.find_run import EVENTS_FILE

SIGNATURE_EVENT = "signature"
MAX_NAMES = 10_000  # further class or column names are left out
MAX_NAME_CHARS = 200
MAX_UNSTORED = 1000
TOLERANCE = 1e-4  # of a checksum, relative to the norm of its tensor

Name = Annotated[str, Field(max_length=MAX_NAME_CHARS)]
Names = Annotated[tuple[Name, ...], Field(max_length=MAX_NAMES)]
Shape = Annotated[tuple[Annotated[int, Field(ge=-1)], ...], Field(max_length=32)]
# A random projection of a tensor, its norm, and the relative precision of its type.
Checksum = tuple[FiniteFloat, FiniteFloat, FiniteFloat]


class _Part(BaseModel):
    model_config = ConfigDict(extra="ignore", frozen=True)


class InputTensor(_Part):
    """An input of the model, without its batch dimension. A size of −1 is variable."""

    name: Name
    # As in the Open Inference Protocol.
    datatype: Annotated[str, Field(pattern=r"^(BOOL|U?INT(8|16|32|64)|FP(16|32|64))$")]
    shape: Shape


class Signature(_Part):
    """A model's inputs. Fields are empty where the data does not determine them."""

    inputs: Annotated[tuple[InputTensor, ...], Field(max_length=1000)] = ()
    classes: Names = ()
    columns: Names = ()
    # The kind of input that the test data's `transform` takes, or "" without a transform.
    content: Literal["", "numbers", "text", "image"] = ""
    raw_shape: Shape = ()  # only for numbers
    # The task's function that changes the inputs of its samples. It is None if the task has none,
    # or if an earlier release has not measured it.
    changed_by: Literal["", "collate", "predict"] | None = None
    is_chat: bool = False  # whether a language model was trained with a chat template
    template_options: TemplateOptions = {}  # those of the job, and those chosen for the data
    # The mean length of a language model's training examples, and 0 for other models.
    tokens_per_sample: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    # The SHA-256 of the configuration, tokenizer and processor files of a pretrained model.
    processor_files: Annotated[dict[Name, Name], Field(max_length=1000)] = {}
    # The tensors that a user's model holds outside its state dict.
    unstored_weights: Annotated[dict[Name, Checksum], Field(max_length=MAX_UNSTORED)] = {}

    _serialize = omitted_if_none("changed_by")


def checksums_agree(before: Sequence[float], now: Sequence[float]) -> bool:
    """Return whether two tensors differ by no more than rounding."""
    rounding = max(before[2], now[2]) if before[2] != now[2] else 0.0
    return math.dist(before[:2], now[:2]) <= max(TOLERANCE, rounding) * before[1]


def changed_tensors(before: Mapping[str, Checksum], now: Mapping[str, Checksum]) -> list[str]:
    """Return the names that have a different checksum in the two mappings."""
    return [name for name, old in before.items() if not checksums_agree(old, now.get(name, old))]


def read_signature(run: Path, task: str = "") -> Signature | None:
    """Return the last signature that a run logged for a task, or None if it logged none."""
    found = None
    for fields in _signature_events(run / EVENTS_FILE):
        if fields.get("task", "") == task:
            try:
                found = Signature.model_validate(fields)
            except ValidationError:  # written by a later version
                continue
    return found


def _signature_events(log: Path) -> Iterator[dict[str, Any]]:
    marker = f'"{SIGNATURE_EVENT}"'.encode()
    if not log.is_file():
        return
    with log.open("rb") as file:
        for line in file:
            if marker not in line:
                continue
            try:
                event = json.loads(line)
            except ValueError:
                continue
            if isinstance(event, dict) and event.get("kind") == SIGNATURE_EVENT:
                yield event
