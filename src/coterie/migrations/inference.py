"""Converts the stored command lines of servers and batch jobs to settings.

The tables describe the options as releases up to 0.23 accepted them, so they never change.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any

FLAGS: dict[str, tuple[str, bool]] = {
    "--dashboard": ("dashboard", True),
    "--invite": ("invite", True),
    "--json": ("json", True),
    "--loss": ("loss", True),
    "--no-speculation": ("speculation", False),
    "--probabilities": ("probabilities", True),
    "--resume": ("resume", True),
    "--ship": ("ship", True),
    "--speculation": ("speculation", True),
    "--wait": ("wait", True),
}
NUMBERS: dict[str, Callable[[str], float]] = {
    "agents": int,
    "bits": int,
    "context": int,
    "episodes": int,
    "grpc_port": int,
    "max_batch": int,
    "max_body_mb": int,
    "max_errors": int,
    "max_new_tokens": int,
    "max_tokens": int,
    "max_wait_s": float,
    "port": int,
    "replicas": int,
    "seed": int,
    "temperature": float,
    "top_p": float,
}
REPEATED = frozenset({"allow_origin", "columns", "ignore", "reward", "tool", "use"})
# The options of each command whose settings have other names.
RENAMED = {
    "predict": {"id": "id_column", "max_new_tokens": "max_tokens"},
    "evaluate": {"max_tokens": "max_new_tokens"},
}


def migrate_submission(submission: dict[str, Any]) -> dict[str, Any]:
    """Give a queued server or batch job its settings.

    This happens at each read, because an earlier release in another environment may still add jobs.
    """
    command, *words = submission["words"]
    needs_settings = command == "serve" or submission.get("is_batch")
    if submission.get("inference") or not needs_settings:
        return submission
    return {**submission, "inference": _settings_json(command, words)}


def migrate_server_file(stored: dict[str, Any]) -> dict[str, Any]:
    """Convert the file from which `coterie resume` starts a server again."""
    if "inference" in stored:
        return stored
    return {"folder": stored["folder"], "inference": _settings_json("serve", stored["arguments"])}


def _settings_json(command: str, words: Sequence[str]) -> str:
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
            name = option.removeprefix("--").replace("-", "_")
            _add_option(settings, RENAMED.get(command, {}).get(name, name), value)
    settings.pop("json", None)  # It chose only how the command printed.
    if command != "serve":
        settings.pop("runs", None)  # A batch job finds it from its own folder.
    return json.dumps({"inputs": inputs, "settings": settings})


def _add_option(settings: dict[str, Any], name: str, value: str) -> None:
    if name in REPEATED:
        settings.setdefault(name, []).append(value)
    elif name in NUMBERS:
        settings[name] = NUMBERS[name](value)
    else:
        settings[name] = value
