"""The signature of a model: what its training data say of its inputs, as a run keeps it.

Agents report it, and other people's agents too. So it holds plain values, and never names code.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from coterie.runs.find_run import EVENTS_FILE

SIGNATURE_EVENT = "signature"
MAX_NAMES = 10_000  # of classes or columns; more are left out
MAX_NAME_CHARS = 200

Name = Annotated[str, Field(max_length=MAX_NAME_CHARS)]
Names = Annotated[tuple[Name, ...], Field(max_length=MAX_NAMES)]
Shape = Annotated[tuple[Annotated[int, Field(ge=-1)], ...], Field(max_length=32)]


class _Part(BaseModel):
    model_config = ConfigDict(extra="ignore", frozen=True)


class InputTensor(_Part):
    """An input of the model, without its batch dimension; −1 is any size."""

    name: Name
    # As in the Open Inference Protocol.
    datatype: Annotated[str, Field(pattern=r"^(BOOL|U?INT(8|16|32|64)|FP(16|32|64))$")]
    shape: Shape


class Signature(_Part):
    """What is known of a model's inputs; empty where the data do not tell."""

    inputs: Annotated[tuple[InputTensor, ...], Field(max_length=1000)] = ()
    classes: Names = ()
    columns: Names = ()
    # What the `transform` of the test data is given; empty if they have none.
    content: Literal["", "numbers", "text", "image"] = ""
    raw_shape: Shape = ()  # of numbers


def read_signature(run: Path, task: str = "") -> Signature | None:
    """The last signature in a run's events, of one of several tasks; None in older runs."""
    found = None
    for fields in _signature_events(run / EVENTS_FILE):
        if fields.get("task", "") == task:
            try:
                found = Signature.model_validate(fields)
            except ValidationError:  # of a later version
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
