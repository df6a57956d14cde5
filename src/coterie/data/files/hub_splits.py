"""Finds the files of each split of a dataset on the Hub, from its card or its file names."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from coterie.config.data_names import listed, uncompressed
from coterie.errors import JobError

Splits = dict[str, list[str]]
DEFAULT_CONFIG = "default"
FORMATS = (".parquet", ".jsonl", ".csv", ".tsv", ".json", ".xlsx", ".txt")  # The first wins a tie.
METADATA = (
    "dataset_info.json",
    "dataset_infos.json",
    "dataset_dict.json",
    "config.json",
    "state.json",
)
SPLIT_WORDS = {
    "train": ("train", "training"),
    "validation": ("validation", "valid", "val", "dev"),
    "test": ("test", "testing", "eval", "evaluation"),
}
_SHARD = re.compile(r"data/(\w+)-\d{5}-of-\d{5}[^/]*")
_WILDCARDS = {"**/": "(.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}


def choose_split(
    files: Sequence[str], configs: Sequence[Mapping[str, Any]], part: str
) -> tuple[str, str, Splits]:
    """Return the configuration and split that `part` names, and all splits of the former.

    >>> choose_split(["README.md", "train.csv", "dev.csv"], [], "")
    ('default', 'train', {'train': ['train.csv'], 'validation': ['dev.csv']})
    """
    by_name = {str(each.get("config_name", DEFAULT_CONFIG)): each for each in configs or [{}]}
    config, _, split = (part, "", "") if part in by_name else part.rpartition("/")
    defaults = [n for n, each in by_name.items() if each.get("default") or len(by_name) == 1]
    if (config := config or next(iter(defaults), DEFAULT_CONFIG)) not in by_name:
        raise JobError(
            f"The dataset has the configurations {', '.join(by_name):.500}. Name one of them "
            f"after the dataset, as in #{next(iter(by_name))}/train."
        )
    splits = _splits(sorted(files), by_name[config])
    if not splits:
        raise JobError(
            "The dataset has no Parquet, JSON, CSV or text files, and loading scripts are not "
            "run. Download its data, and name the files."
        )
    if (split := split or "train") not in splits:
        raise JobError(
            f"The dataset has no split {split}, but it has {', '.join(splits):.500}. Name one of "
            f"them after the dataset, as in #{config}/{next(iter(splits))}."
        )
    return config, split, splits


def splits_by_file_name(files: Sequence[str]) -> Splits:
    """Return the splits of a dataset without a card.

    >>> splits_by_file_name(["README.md", "en/train.jsonl", "en/test.jsonl"])
    {'train': ['en/train.jsonl'], 'test': ['en/test.jsonl']}
    """
    return _splits(files, {})


def _splits(files: Sequence[str], config: Mapping[str, Any]) -> Splits:
    folder = f"{config.get('data_dir') or ''}/".removeprefix("./").strip("/")
    prefix = folder and f"{folder}/"
    names = [n.removeprefix(prefix) for n in files if n.startswith(prefix) and _is_data(n)]
    found: Splits = {}
    for entry in (declared := listed(config.get("data_files") or [])):
        split, patterns = _entry(entry)
        found.setdefault(split, []).extend(n for p in patterns for n in _matching(names, p))
    splits = found if declared else _by_file_name(names)
    return {split: [prefix + n for n in dict.fromkeys(own)] for split, own in splits.items()}


def _entry(entry: Any) -> tuple[str, list[str]]:
    if isinstance(entry, str):
        return "train", [entry]
    return str(entry["split"]), listed(entry["path"])


def _is_data(name: str) -> bool:
    path = uncompressed(name)
    is_hidden = any(part.startswith((".", "__")) for part in path.parts)
    return path.suffix.lower() in FORMATS and path.name not in METADATA and not is_hidden


def _matching(names: Sequence[str], pattern: str) -> list[str]:
    pieces = re.split(r"(\*\*/?|[*?]|\[[\w-]+\])", pattern.removeprefix("./"))
    regex = "".join(_WILDCARDS.get(p, p) if n % 2 else re.escape(p) for n, p in enumerate(pieces))
    if not (found := [name for name in names if re.fullmatch(regex, name)]):
        raise JobError(
            f"The dataset's card lists {pattern:.100}, which matches no file in a supported "
            "format. Download the data, and name the files."
        )
    return found


def _by_file_name(names: Sequence[str]) -> Splits:
    """Assign a dataset's files to splits by their names, using only the most common format."""
    splits: Splits = {}
    for name in names:
        splits.setdefault(_split_of(name), []).append(name)
    unassigned = splits.pop("", [])
    splits = splits or ({"train": unassigned} if unassigned else {})
    return {s: _in_one_format(splits[s]) for s in sorted(splits, key=lambda s: s != "train")}


def _split_of(name: str) -> str:
    if shard := _SHARD.fullmatch(name):
        return shard[1]
    for part in name.lower().split("/"):
        words = set(re.split("[^a-z]+", part))
        if len(found := [s for s, own in SPLIT_WORDS.items() if words.intersection(own)]) == 1:
            return found[0]
    return ""


def _in_one_format(names: Sequence[str]) -> list[str]:
    groups = ([n for n in names if uncompressed(n).suffix.lower() == each] for each in FORMATS)
    return max(groups, key=len)
