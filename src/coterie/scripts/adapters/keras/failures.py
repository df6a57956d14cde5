"""Keeps the weights of a Keras script that fails, and names the options that run it unchanged."""

from __future__ import annotations

import uuid
from pathlib import Path
from typing import Any

from coterie.errors import quoted
from coterie.scripts.user_loop.group_agent import GroupAgent

# An exception does not show whether the backend has caused it, so the advice is conditional.
PLAIN_RUN_REMEDY = (
    "Shared batches run Keras on PyTorch. If the script works with plain Python, start a new run "
    "with --script-mode real-ranks --ranks 1, which runs it unchanged on one machine."
)


def offer_plain_run(me: GroupAgent, unshared_model: Any = None) -> None:
    """Prepare for a failure of the script. The run's checkpoints lack `unshared_model`."""
    if unshared_model is not None:
        me.on_failure = lambda: f"{PLAIN_RUN_REMEDY} {_save_weights(unshared_model)}"
    elif me.on_failure is None:
        me.on_failure = lambda: PLAIN_RUN_REMEDY


def _save_weights(model: Any) -> str:
    path = Path(f"unshared-{uuid.uuid4().hex[:8]}.weights.h5").resolve()
    try:
        model.save_weights(path)
    except Exception as error:  # It must not hide the script's own error.
        return f"The weights of the last `fit` could not be saved ({quoted(error)})."
    return f"The weights of the last `fit` are in {path}."
