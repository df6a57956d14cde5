"""Finds the files of a dataset that was downloaded into a folder, by the rules of the Hub."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from coterie.data.files.hub_splits import SPLIT_WORDS, splits_by_file_name
from coterie.data.files.sources import DataSource
from coterie.data.files.table_folder import is_table_folder
from coterie.errors import JobError
from coterie.runs.log.event_text import join_some


def folder_splits(source: DataSource) -> tuple[DataSource, DataSource | None, list[str]]:
    """Return the files for training and for validation, and a line that names them.

    A source that is not such a folder is returned as it is. A test split is not used.
    """
    if not source.is_dir() or is_table_folder(folder := source.path):
        return source, None, []
    names = sorted(
        path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()
    )
    splits = splits_by_file_name(names)
    trained = _named(splits, "train")
    if len(trained) > 1:
        pattern = Path(folder, "data", f"{trained[0]}-*")
        raise JobError(
            f"{folder} has the splits {' and '.join(trained)}, so it is unclear which is for "
            f"training. Name its files, as in '{pattern}'."
        )
    if not trained:
        found = join_some([name for own in splits.values() for name in own], ", ")
        raise JobError(
            f"{folder} has {f'only {found}' if found else 'no data files'}, so nothing in it is "
            "known to be for training. Name the files to train on."
        )
    # The Hub counts `eval` as a test split, but a fine-tuning's own scripts validate on it.
    evaluated = [name for name in splits.get("test", ()) if "eval" in name.lower()]
    validating = _named(splits, "validation")
    held_out = splits[validating[0]] if len(validating) == 1 else evaluated
    line = f"Training reads {join_some(splits[trained[0]], ', ')} in {folder}"
    line += f", and validation reads {join_some(held_out, ', ')}." if held_out else "."
    train, validation = (
        DataSource.of([Path(source.names[0], name) for name in own], source.root)
        for own in (splits[trained[0]], held_out)
    )
    return train, validation if held_out else None, [line]


def _named(splits: Collection[str], purpose: str) -> list[str]:
    """Return the split with this purpose's usual name, or else those whose names contain one.

    >>> _named(["train_sft", "test_sft"], "train"), _named(["train_sft", "train"], "train")
    (['train_sft'], ['train'])
    """
    words = SPLIT_WORDS[purpose]
    exact = [word for word in words if word in splits]
    return exact[:1] or [each for each in splits if set(each.split("_")).intersection(words)]
