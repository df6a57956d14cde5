"""Keeps a job that starts anew apart from the jobs with whose files it might collide again."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress

from coterie.pool.queue import Entry, Queue

RIVALS_FILE = "rivals.json"  # in the folder of a job that must run alone


def store_rivals(queue: Queue, entry: Entry, plans: list[str]) -> None:
    folder = queue.job_folder(entry.id)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / RIVALS_FILE).write_text(json.dumps(plans), "ascii")


def read_rivals(queue: Queue, entries: Iterable[Entry]) -> dict[int, list[str]]:
    """Return the jobs that must run alone, with the plans of the jobs that they collided with."""
    rivals = {}
    for entry in entries:
        if entry.started_s:
            with suppress(OSError, ValueError):
                path = queue.job_folder(entry.id) / RIVALS_FILE
                rivals[entry.id] = json.loads(path.read_bytes())
    return rivals


def find_rival(
    entry: Entry, active: Mapping[int, Entry], rivals: Mapping[int, list[str]]
) -> Entry | None:
    """Return a job for which a queued one waits, because one of the two must run alone."""
    others = active.values() if entry.id in rivals else (active[job] for job in rivals)
    for other in others:
        if other.id == entry.id or not _may_collide(entry, other, rivals):
            continue
        if other.state == "running":
            return other
        is_earlier = entry.id not in rivals or other.id < entry.id
        if other.id in rivals and is_earlier and not other.is_held:
            return other
    return None


def _may_collide(first: Entry, second: Entry, rivals: Mapping[int, list[str]]) -> bool:
    """Check for two jobs that have collided before, or that run the same program of a project."""
    one, other = first.submission, second.submission
    if one.plan.id in rivals.get(second.id, ()) or other.plan.id in rivals.get(first.id, ()):
        return True
    return one.folder == other.folder and one.words[:2] == other.words[:2]
