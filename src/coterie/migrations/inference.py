"""Converts the command lines with which releases up to 0.23 stored servers into their settings.

The tables describe the options as those releases accepted them, so they never change.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any

FLAGS: dict[str, tuple[str, bool]] = {
    "--dashboard": ("dashboard", True),
    "--invite": ("invite", True),
    "--json": ("json", True),
    "--no-speculation": ("speculation", False),
    "--ship": ("ship", True),
    "--speculation": ("speculation", True),
    "--wait": ("wait", True),
}
NUMBERS: dict[str, Callable[[str], float]] = {
    "agents": int,
    "bits": int,
    "context": int,
    "grpc_port": int,
    "max_batch": int,
    "max_body_mb": int,
    "max_wait_s": float,
    "port": int,
    "replicas": int,
}
REPEATED = frozenset({"allow_origin", "use"})


def migrate_submission(submission: dict[str, Any]) -> dict[str, Any]:
    """Give a queued server its settings.

    This happens at each read, because an earlier release in another environment may still add jobs.
    """
    command, *words = submission["words"]
    if command != "serve" or submission.get("inference"):
        return submission
    return {**submission, "inference": _settings_json(words)}


def migrate_server_file(stored: dict[str, Any]) -> dict[str, Any]:
    """Convert the file from which `coterie resume` starts a server again."""
    if "inference" in stored:
        return stored
    return {"folder": stored["folder"], "inference": _settings_json(stored["arguments"])}


def _settings_json(words: Sequence[str]) -> str:
    """Parse the words after a command's name. They were valid when they were stored."""
    inputs: list[str] = []
    settings: dict[str, Any] = {}
    remaining = iter(words)
    for word in remaining:
        if word == "--":
            inputs.extend(remaining)
        elif not word.startswith("--"):
            inputs.append(word)
        elif word in FLAGS:
            name, is_on = FLAGS[word]
            settings[name] = is_on
        else:
            option, has_value, value = word.partition("=")
            if not has_value:
                value = next(remaining, "")
            _add_option(settings, option, value)
    settings.pop("json", None)  # It chose only how the command printed.
    return json.dumps({"inputs": inputs, "settings": settings})


def _add_option(settings: dict[str, Any], option: str, value: str) -> None:
    name = option.removeprefix("--").replace("-", "_")
    if name in REPEATED:
        settings.setdefault(name, []).append(value)
    elif name in NUMBERS:
        settings[name] = NUMBERS[name](value)
    else:
        settings[name] = value
