"""Messages as frames: one of JSON each; `StateChunk` carries its bytes in a second one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

from pydantic import Field, TypeAdapter, ValidationError

from coterie.errors import CoterieError, TrainingError
from coterie.transport.control.messages import (
    AgentMessage,
    CoordinatorMessage,
    StateChunk,
    Stop,
    WireMessage,
)
from coterie.transport.control.task_messages import AssignLearners, LearnerMessage

_BY_KIND = Field(discriminator="kind")
_AGENT_MESSAGE: TypeAdapter[Any] = TypeAdapter(Annotated[AgentMessage | LearnerMessage, _BY_KIND])
_COORDINATOR_MESSAGE: TypeAdapter[Any] = TypeAdapter(
    Annotated[CoordinatorMessage | AssignLearners, _BY_KIND]
)


MAX_FRAME_BYTES = 8 << 20  # the largest messages carry the code of a job: 4 MB


class BadMessage(CoterieError):
    """Frames that are not a message of this protocol."""


def encode(message: WireMessage) -> list[bytes]:
    """A message as frames; raises TrainingError if it is larger than the other side accepts.

    >>> from coterie.transport.control.messages import FinishSync
    >>> encode(FinishSync(group_version=3))
    [b'{"kind":"finish-sync","group_version":3}']
    """
    frames = [message.model_dump_json().encode()]
    if len(frames[0]) > MAX_FRAME_BYTES:
        raise TrainingError(
            f"expected a message of at most {MAX_FRAME_BYTES >> 20} MB, found a "
            f"{type(message).__name__} of {len(frames[0]) >> 20} MB; pass less at once"
        )
    return [*frames, message.blob] if isinstance(message, StateChunk) else frames


def encode_refusal(reason: str) -> list[bytes]:
    """That an agent has to leave, without fields that another version may not know.

    >>> encode_refusal("the run has ended")
    [b'{"kind":"stop","reason":"the run has ended","at_once":true}']
    """
    stop = Stop(kind="stop", reason=reason, at_once=True)
    return [stop.model_dump_json(exclude_unset=True).encode()]


def decode_from_agent(frames: Sequence[bytes]) -> Any:
    """The message that an agent sent; raises BadMessage for anything else."""
    return _decode(_AGENT_MESSAGE, frames)


def decode_from_coordinator(frames: Sequence[bytes]) -> Any:
    """The message that the coordinator sent; raises BadMessage for anything else."""
    return _decode(_COORDINATOR_MESSAGE, frames)


def _decode(adapter: TypeAdapter[Any], frames: Sequence[bytes]) -> Any:
    try:
        message = adapter.validate_json(frames[0], strict=True)
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, first["loc"])) or "its first frame"
        raise BadMessage(
            f"expected a message of this protocol, found in {where}: {first['msg']:.150}; "
            "run the same version of Coterie everywhere"
        ) from error
    except IndexError:
        raise BadMessage("expected a message of this protocol, found no frame") from None
    num_frames = 2 if isinstance(message, StateChunk) else 1
    if len(frames) != num_frames:
        raise BadMessage(f"expected {num_frames} frames for {message.kind}, found {len(frames)}")
    return message.model_copy(update={"blob": bytes(frames[1])}) if num_frames == 2 else message
