"""An agent's state as bytes, for checkpoints and for agents that join or fall behind.

The shape suffix N stands for the trainable parameters.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

import safetensors.torch
from safetensors import SafetensorError
from torch import Tensor

from coterie.errors import CheckpointError
from coterie.runs.checkpoints.file_data import FileData, copy_parts
from coterie.training.serialization import Concatenation, state_parts, tensor_parts, unpack_state

MODEL_FILE = "model.safetensors"


def state_file(member: str) -> str:
    """Return the name of the file with one agent's private state.

    >>> state_file("agent-0")
    'state/agent-0.safetensors'
    """
    return f"state/{member}.safetensors"


@dataclass(frozen=True)
class Snapshot:
    """An agent's state between two rounds: weights, optimizer state and the strategy's memory.

    It may share memory with the agent, so it must be packed before the agent continues.
    """

    round: int
    strategy: str  # the strategy of `memory`, or "" before the first round
    memory: tuple[Any, ...]
    agreed_N: Tensor | Concatenation  # always a tensor once it was packed
    weights: dict[str, Tensor]
    private: dict[str, Any]
    here_N: Tensor | Concatenation | None = None  # its local parameters, if they differ

    def files(self, member: str) -> dict[str, FileData]:
        """Return the model as a plain safetensors file, and the rest as this agent's state file."""
        model = copy_parts(tensor_parts(self.weights, {}))
        return {MODEL_FILE: model, state_file(member): copy_parts(self.state_parts())}

    def state_parts(self) -> list[memoryview]:
        """Return the parts of the state file, without copying them."""
        names = [field.name for field in fields(self) if field.name != "weights"]
        return state_parts({name: getattr(self, name) for name in names})

    @classmethod
    def from_files(cls, files: Mapping[str, bytes], member: str) -> Snapshot:
        """Read an agent's snapshot from a checkpoint. A new agent gets the first state in it."""
        states = sorted(name for name in files if name.startswith("state/"))
        if MODEL_FILE not in files or not states:
            raise CheckpointError(
                f"The checkpoint needs {MODEL_FILE} and a state file, but contains "
                f"{', '.join(files) or 'nothing'}. Resume from another checkpoint."
            )
        own_file = state_file(member)
        own_state = unpack_state(files[own_file if own_file in files else states[0]])
        try:
            weights = safetensors.torch.load(files[MODEL_FILE])
        except SafetensorError as error:
            raise CheckpointError(f"Cannot read the weights in {MODEL_FILE}: {error}") from error
        return cls(weights=weights, **own_state)


def main_script_state(files: Mapping[str, bytes]) -> dict[str, Any]:
    """Return a checkpoint's private entry for the script's main process, or else nothing.

    Some variables, such as the best score, may have changed in that process only.
    """
    for name in sorted(name for name in files if name.startswith("state/")):
        script = unpack_state(files[name])["private"].get("script", {})
        if script.get("is_main"):
            return {"script": script}
    return {}
