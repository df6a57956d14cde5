"""Converts the inputs and settings of a server or a batch job to JSON, for another process.

The queue and a server's folder store this JSON, so renaming a setting needs a step in
`migrations/inference.py`. Settings name the files that hold tokens and keys, never their contents.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any, get_args, get_type_hints

from coterie.errors import JobError
from coterie.launch.inference.settings import ModelSettings


def dump_settings[Settings: ModelSettings](
    inputs: Sequence[str | Path], settings: Settings, kind: type[Settings]
) -> str:
    """Return the models and files that a command reads, and those settings that `kind` declares."""
    values = {each.name: getattr(settings, each.name) for each in fields(kind)}
    return json.dumps({"inputs": list(inputs), "settings": values}, default=os.fspath)


def load_settings[Settings: ModelSettings](
    text: str, kind: type[Settings]
) -> tuple[list[str], Settings]:
    """Return the inputs and the settings that `dump_settings` has written.

    Raises:
        JobError: If `kind` lacks one of the settings.
    """
    stored = json.loads(text)
    hints = get_type_hints(kind)
    values: dict[str, Any] = {}
    for name, value in stored["settings"].items():
        if name not in hints:
            raise JobError(f"This release has no setting `{name}`. Run the command again.")
        is_path = Path in (hints[name], *get_args(hints[name]))
        if is_path and value is not None:
            values[name] = Path(value)
        else:
            values[name] = value
    return stored["inputs"], kind(**values)
