"""Flattens the settings of runs into `a.b: value` pairs, and finds those that differ."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

from coterie.config.hidden_secrets import HIDDEN, hide_secrets, is_secret_key
from coterie.config.job import parse_job, read_job_values
from coterie.errors import JobError
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.event_log import follow
from coterie.runs.log.event_text import BLANK, mapping_of, printable, texts_of

Settings = dict[str, str | float]

OPTION = re.compile(r"--?([A-Za-z][\w.-]*)(?:=(.*))?", re.DOTALL)
# These keys affect neither what is learned nor how fast, or a run's data and parent show them.
NOT_COMPARED = re.compile(
    r"name|root|job_files|listen|track|keys_folder|start_from|share_data|backup_on|script_mode"
    r"|agents\.(remote|invited|ship|key_minutes|in_pool|join_timeout_s)|script\.(order|launcher)"
    r"|task\.(label_mean|label_std|template_date|encoding)"
    r"|task\.columns\.\d+\..+"
)
COLUMN_NAME = re.compile(r"task\.columns\.(\d+)\.name")
# Settings are listed in this order of their first parts, and all others follow.
KEY_ORDER = ("script", "optimizer", "batch", "until", "seed", "scheduler", "task")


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


def compared(settings: Settings) -> Settings:
    """Return the settings in which runs are compared.

    Of a table's columns, only the types count, because the other keys are fitted to the data.

    >>> compared({"name": "a", "task.columns.0.name": "age", "task.columns.0.type": "number"})
    {'task.columns.age': 'number'}
    """
    kept = {key: value for key, value in settings.items() if not NOT_COMPARED.fullmatch(key)}
    for key, name in settings.items():
        if column := COLUMN_NAME.fullmatch(key):
            kept[f"task.columns.{name}"] = settings.get(f"task.columns.{column[1]}.type", "")
    return kept


def differing(settings: Sequence[Settings], changed: Collection[str] = ()) -> list[str]:
    """Return the keys of `compared` whose values differ among the runs, or are in `changed`.

    >>> differing([{"name": "a", "batch": 8, "seed": 0}, {"name": "b", "batch": 16, "seed": 0}])
    ['batch']
    """
    runs = [compared(each) for each in settings]
    keys = dict.fromkeys(key for each in runs for key in each)
    found = [key for key in keys if key in changed or len({each.get(key) for each in runs}) > 1]
    places = {part: place for place, part in enumerate(KEY_ORDER)}
    return sorted(found, key=lambda key: places.get(key.partition(".")[0], len(places)))


def short_names(keys: Sequence[str]) -> dict[str, str]:
    """Leave out the usual beginnings of keys, unless two keys would then look the same.

    >>> [*short_names(["optimizer.with.lr", "until.epochs", "seed", "script.args.seed"]).values()]
    ['lr', 'epochs', 'seed', 'script.args.seed']
    """
    usual = re.compile(r"^(optimizer\.with|script\.args(?!\.\d)|until|task)\.")
    names = {key: usual.sub("", key).replace(".with.", ".") for key in keys}
    counts = Counter(names.values())
    return {key: name if counts[name] == 1 else key for key, name in names.items()}


def setting_text(key: str, value: object) -> str:
    """Format a value as in a job file, and hide it if it is a secret.

    >>> [setting_text("a", value) for value in (3.0, True, None)], setting_text("api_key", "x")
    (['3', 'true', '–'], '***')
    """
    if value is None:
        return BLANK
    if is_secret_key(key):
        return HIDDEN
    if isinstance(value, int | float):
        return str(value).lower().removesuffix(".0")
    return printable(hide_secrets(str(value)))
