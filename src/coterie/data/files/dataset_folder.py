"""Finds the files of a dataset that was downloaded into a folder, by the rules of the Hub."""

from __future__ import annotations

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
    if "train" not in splits:
        found = join_some([name for own in splits.values() for name in own], ", ")
        raise JobError(
            f"{folder} has {f'only {found}' if found else 'no data files'}, so nothing in it is "
            "known to be for training. Name the files to train on."
        )
    # The Hub counts `eval` as a test split, but a fine-tuning's own scripts validate on it.
    evaluated = [name for name in splits.get("test", ()) if "eval" in name.lower()]
    held_out = next((splits[s] for s in SPLIT_WORDS["validation"] if s in splits), evaluated)
    line = f"Training reads {join_some(splits['train'], ', ')} in {folder}"
    line += f", and validation reads {join_some(held_out, ', ')}." if held_out else "."
    train, validation = (
        DataSource.of([Path(source.names[0], name) for name in own], source.root)
        for own in (splits["train"], held_out)
    )
    return train, validation if held_out else None, [line]
