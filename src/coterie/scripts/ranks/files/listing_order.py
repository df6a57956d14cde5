"""Makes the ranks of all machines list a folder in the same order.

File systems list equal folders in different orders. A sampler divides positions among the ranks, so
a dataset from an unsorted listing would train some files twice and others never.
"""

from __future__ import annotations

from contextlib import ExitStack
from operator import attrgetter
from typing import Any

from coterie.scripts.files.file_layer import Calls, Policy, intercept
from coterie.scripts.files.write_watcher import is_unwatched
from coterie.scripts.ranks.restore.earlier_files import DirectoryEntries


def sort_listings() -> ExitStack:
    """Sort the script's listings by name, until the result is closed."""
    return intercept(
        Policy.OBSERVE, {Calls.LIST_NAMES: _sorted_names, Calls.LIST_ENTRIES: _sorted_entries}
    )


def _sorted_names(original: Any, /, *args: Any, **options: Any) -> Any:
    return sorted(original(*args, **options))


def _sorted_entries(original: Any, /, *args: Any, **options: Any) -> Any:
    if is_unwatched():
        return original(*args, **options)
    with original(*args, **options) as entries:
        return DirectoryEntries(sorted(entries, key=attrgetter("name")))
