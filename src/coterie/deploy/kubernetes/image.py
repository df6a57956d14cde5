"""Generates a Containerfile that adds the user's code or weights to the image, but no keys."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from coterie.deploy.kubernetes.conventions import USER_ID
from coterie.deploy.output_folder import RECORD_FILE
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.transport.control.key_files import COORDINATOR_KEY_FILE

# These files mark the folders of deployments, runs, keys and virtual environments.
MARKERS = (RECORD_FILE, EVENTS_FILE, COORDINATOR_KEY_FILE, "pyvenv.cfg")


@dataclass(frozen=True)
class BuildContext:
    """A local folder, the paths to copy from it, and their target in the image."""

    name: str
    folder: Path
    paths: Sequence[Path]
    target: str


def public_paths(folder: Path, excluded: Collection[Path] = ()) -> list[Path]:
    """Cover a folder with the fewest paths, omitting hidden files, keys, runs and deployments."""
    paths = []
    for path in sorted(folder.iterdir()):
        if path in excluded or path.name.startswith((".", "__pycache__")) or path.suffix == ".key":
            continue
        if path.is_symlink() or not path.is_dir():
            paths.append(path)
        elif not any((path / marker).exists() for marker in MARKERS):
            inner = public_paths(path, excluded)
            will_hold_keys = any(path in each.parents for each in excluded)
            is_whole = set(inner) == set(path.iterdir()) - {path / "__pycache__"}
            paths += [path] if is_whole and not will_hold_keys else inner
    return paths


def containerfile(contexts: Sequence[BuildContext]) -> str:
    """Return a Containerfile with a COPY line for each folder."""
    lines = ["ARG BASE=coterie", "FROM ${BASE}"]
    for context in contexts:
        by_folder: dict[Path, list[str]] = {}
        for path in context.paths:
            inner = path.relative_to(context.folder)
            literal = re.sub(r"[*?[]", r"[\g<0>]", inner.as_posix())  # sources are patterns
            by_folder.setdefault(inner if path.is_dir() else inner.parent, []).append(literal)
        for folder, sources in by_folder.items():
            words = [*sources, f"{Path(context.target, folder).as_posix()}/"]
            quoted = json.dumps([re.sub(r"""[$'"\\]""", r"\\\g<0>", word) for word in words])
            lines.append(f"COPY --from={context.name} --chown={USER_ID}:{USER_ID} {quoted}")
    return "\n".join(lines) + "\n"
