"""Encodes each message as one JSON frame. A `StateChunk` carries its bytes in a second frame.

Messages may differ between release series, so the version is read before a message is validated.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Annotated, Any

from pydantic import Field, TypeAdapter, ValidationError

import coterie
from coterie.cluster.transport.connection.channels import CONTROL
from coterie.cluster.transport.control.messages import (
    AgentMessage,
    AssignLearners,
    CoordinatorMessage,
    LearnerMessage,
    StateChunk,
    Stop,
    WireMessage,
)
from coterie.cluster.transport.control.rank_messages import (
    RankOrder,
    RanksSaved,
    RankStatus,
    Relaunch,
)
from coterie.cluster.transport.control.timed_messages import QueueProgress, TimedOrder
from coterie.errors import CoterieError, TrainingError

_BY_KIND = Field(discriminator="kind")
_AGENT_MESSAGE: TypeAdapter[Any] = TypeAdapter(
    Annotated[
        AgentMessage | LearnerMessage | Relaunch | RankStatus | RanksSaved | QueueProgress, _BY_KIND
    ]
)
_COORDINATOR_MESSAGE: TypeAdapter[Any] = TypeAdapter(
    Annotated[CoordinatorMessage | AssignLearners | RankOrder | TimedOrder, _BY_KIND]
)


MAX_FRAME_BYTES = CONTROL.max_frame_bytes


class BadMessage(CoterieError):
    """Frames that are not a message of this protocol."""


def encode(message: WireMessage) -> list[bytes]:
    """Encode a message, or raise `TrainingError` if it is larger than the receiver accepts.

    >>> from coterie.cluster.transport.control.messages import FinishSync
    >>> encode(FinishSync(group_version=3))
    [b'{"kind":"finish-sync","group_version":3}']
    """
    frames = [message.model_dump_json().encode()]
    if len(frames[0]) > MAX_FRAME_BYTES:
        raise TrainingError(
            f"The {type(message).__name__} message of {len(frames[0]) >> 20} MB exceeds the limit "
            f"of {MAX_FRAME_BYTES >> 20} MB. Pass less data at once."
        )
    return [*frames, message.blob] if isinstance(message, StateChunk) else frames


def encode_refusal(reason: str) -> list[bytes]:
    """Encode an order to leave, without any field that another version may not know.

    >>> encode_refusal("the run has ended")
    [b'{"kind":"stop","reason":"the run has ended","at_once":true}']
    """
    stop = Stop(kind="stop", reason=reason, at_once=True)
    return [stop.model_dump_json(exclude_unset=True).encode()]


def decode_from_agent(frames: Sequence[bytes]) -> Any:
    """Decode a message from an agent, or raise `BadMessage`."""
    return _decode(_AGENT_MESSAGE, frames)


def decode_from_coordinator(frames: Sequence[bytes]) -> Any:
    """Decode a message from the coordinator, or raise `BadMessage`."""
    return _decode(_COORDINATOR_MESSAGE, frames)


def _decode(adapter: TypeAdapter[Any], frames: Sequence[bytes]) -> Any:
    try:
        message = adapter.validate_json(frames[0], strict=True)
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, first["loc"])) or "its first frame"
        raise BadMessage(
            f"A message is invalid in {where}: {first['msg']:.150}. Run the same version of "
            "Coterie everywhere."
        ) from error
    except IndexError:
        raise BadMessage("A message is invalid, because it has no frame.") from None
    num_frames = 2 if isinstance(message, StateChunk) else 1
    if len(frames) != num_frames:
        raise BadMessage(
            f"The {message.kind} message has {len(frames)} frames instead of {num_frames}."
        )
    return message.model_copy(update={"blob": bytes(frames[1])}) if num_frames == 2 else message


_INTRODUCTION = re.compile(rb'\{"kind":"(hello|reconnected)"')
UNKNOWN_VERSION = "0+unknown"  # the version of a checkout that was never installed


def release_series(release: str) -> str:
    """Return the part of a version number that compatible releases share.

    >>> release_series("2.13.0+cpu")
    '2.13'
    """
    return ".".join(release.split(".")[:2])


def incompatibility(frame: bytes, own_version: str = coterie.__version__) -> str:
    """Return why a sender's version is refused, or "" if it is accepted or not stated.

    >>> incompatibility(b'{"kind":"hello","name":"ann","version":"0.3.1"}', "0.1.0")
    'This run uses Coterie 0.1.0, but the agent has 0.3.1. Install Coterie 0.1 on every machine.'
    >>> incompatibility(b'{"kind":"hello","name":"ann","version":"0.1.7"}', "0.1.0")
    ''
    """
    if not _INTRODUCTION.match(frame):
        return ""
    return version_refusal(_version_in(frame), own_version)


def version_refusal(agent_version: str, run_version: str) -> str:
    """Return why an agent of one version cannot join a run of another, or "" if it can."""
    series = {release_series(version) for version in (agent_version, run_version)}
    if len(series) == 1 or UNKNOWN_VERSION in series:
        return ""
    return (
        f"This run uses Coterie {run_version}, but the agent has {agent_version}. Install Coterie "
        f"{release_series(run_version)} on every machine."
    )


def _version_in(frame: bytes) -> str:
    try:
        message: Any = json.loads(frame)
        version = message.get("hello", message).get("version")
    except ValueError, RecursionError, AttributeError:  # it will be refused as invalid
        return UNKNOWN_VERSION
    return version if isinstance(version, str) and len(version) <= 40 else UNKNOWN_VERSION
