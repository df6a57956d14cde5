"""Flattens the settings of runs into `a.b: value` pairs, and finds those that differ."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

from coterie.config.hidden_secrets import HIDDEN, hide_secrets, is_secret_key
from coterie.config.job import parse_job, read_job_values
from coterie.errors import JobError
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.event_log import follow
from coterie.runs.log.event_text import mapping_of, texts_of

Settings = dict[str, str | float]

OPTION = re.compile(r"--?([A-Za-z][\w.-]*)(?:=(.*))?", re.DOTALL)
# These keys do not affect training.
NOT_COMPARED = frozenset({"name", "root", "job_files", "listen", "track"})


def read_settings(folder: Path) -> Settings:
    """Read a run's job file, or the settings in the first event of a script that ran alone."""
    if (job_file := folder / "job.yaml").exists():
        job = read_job_values(job_file)
        with suppress(JobError):  # A key that the file leaves out is compared by its default.
            job = parse_job(job).model_dump(by_alias=True, mode="json")
        return flatten_job(job)
    first = next(follow(folder / EVENTS_FILE, until=lambda: True), {})
    return flatten_job(mapping_of(first, "settings"))


def flatten_job(job: Mapping[str, Any]) -> Settings:
    """Flatten a job and its script's options, and hide their secrets.

    >>> flatten_job({"until": {"epochs": 3}, "script": {"args": ["--lr", "0.1", "--token=abc"]}})
    {'until.epochs': 3, 'script.args.lr': '0.1', 'script.args.token': '***'}
    """
    if script := mapping_of(job, "script"):
        job = {**job, "script": {**script, "args": _options(texts_of(script, "args"))}}
        if job.get("batch") == 1:  # This is a placeholder, as the script sets the batch size.
            job = {**job, "batch": None}
    return _flatten("", job)


def _flatten(key: str, value: object) -> Settings:
    if value is None or value == []:
        return {}
    if is_secret_key(key):
        return {key: HIDDEN}
    if isinstance(value, list) and any(isinstance(part, Mapping) for part in value):
        value = dict(enumerate(value))
    if isinstance(value, Mapping):
        names = (f"{key}.{hide_secrets(str(name))}".lstrip(".") for name in value)
        parts = map(_flatten, names, value.values())
        return {name: each for part in parts for name, each in part.items()}
    if isinstance(value, int | float):
        return {key: value}
    text = value if isinstance(value, str) else json.dumps(value, default=str, ensure_ascii=False)
    return {key: hide_secrets(text)}


def _options(args: Sequence[str]) -> dict[str, str | bool]:
    """Key a script's arguments by their option's name, or by position if they have none."""
    found: dict[str, str | bool] = {}
    for place, (before, word) in enumerate(pairwise(["", *args])):
        if (option := OPTION.fullmatch(before)) and not option[2] and not OPTION.fullmatch(word):
            found[option[1]] = word
        elif option := OPTION.fullmatch(f"--{word.lstrip('-')}" if "=" in word else word):
            found[option[1]] = option[2] or True
        else:
            found[str(place)] = word
    return found


def differing(settings: Sequence[Settings]) -> list[str]:
    """Return the keys whose values differ among the runs.

    >>> differing([{"name": "a", "batch": 8, "seed": 0}, {"name": "b", "batch": 16, "seed": 0}])
    ['batch']
    """
    keys = dict.fromkeys(key for each in settings for key in each if key not in NOT_COMPARED)
    return [key for key in keys if len({each.get(key) for each in settings}) > 1]
