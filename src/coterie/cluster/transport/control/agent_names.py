"""Gives each machine that joins without `--name` a name that follows its key."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from pydantic import BaseModel, Field

from coterie.cluster.transport.control.admission import MAX_NAME_LENGTH

NAME_REQUEST_START = b'{"kind":"name"'
MAX_NAMES = 10_000
_SUFFIX_LENGTH = 6


class NameRequest(BaseModel, frozen=True):
    """Asks for a name before joining. The response is that to a probe."""

    kind: Literal["name"] = "name"
    host_name: str = Field(max_length=MAX_NAME_LENGTH)
    machine_id: str = Field(pattern=r"^[0-9a-f]{6,64}$")

    def encode(self) -> bytes:
        return self.model_dump_json().encode()


@dataclass
class AgentNames:
    """The names that machines use in one run.

    >>> names = AgentNames()
    >>> names.choose("pi", "aaaaaaaa"), names.choose("pi", "bbbbbbbb")
    ('pi', 'pi-bbbbbb')
    >>> names.choose("renamed", "aaaaaaaa")
    'pi'
    """

    _machines: dict[str, str] = field(default_factory=dict)  # by name
    _chosen: dict[str, str] = field(default_factory=dict)  # by machine

    def record(self, name: str, machine_id: str) -> None:
        """Note that a machine has introduced itself under a name."""
        if len(self._machines) < MAX_NAMES:
            self._machines.setdefault(name, machine_id)

    def choose(self, host_name: str, machine_id: str) -> str:
        """Return the machine's earlier name, or else its host name, made unique if necessary."""
        if machine_id in self._chosen:
            return self._chosen[machine_id]
        name = host_name
        if self._machines.get(name, machine_id) != machine_id:
            name = f"{name[: MAX_NAME_LENGTH - _SUFFIX_LENGTH - 1]}-{machine_id[:_SUFFIX_LENGTH]}"
        self.record(name, machine_id)
        if len(self._chosen) < MAX_NAMES:
            self._chosen[machine_id] = name
        return name
