"""Converts the events that earlier releases logged. The logs on disk are never rewritten."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from coterie.migrations.strategies import migrate_strategy

Event = dict[str, Any]

ONE_DEVICE = "plain torch loop"  # the strategy of the runs that once logged no samples
LATER_WORLD_FIELDS = ("chain", "learned", "time_factors", "cut_off")


def migrate_events(events: Iterable[Event], run: Event | None = None) -> Iterator[Event]:
    """Yield the events of a log in the current format. They are changed in place.

    A reader that continues within a log passes the last `run` event that it has read.

    >>> run, progress = {"kind": "run", "num_train": 8}, {"kind": "progress", "data_epoch": 1}
    >>> list(migrate_events([run, progress | {"samples": 12}]))[1]["epochs"]
    1.5
    """
    run = run or {}
    for event in events:
        kind = event["kind"]
        if kind == "progress":
            if "epochs" not in event and "data_epoch" in event:
                event["epochs"] = _num_epochs(event, run)
        elif kind == "books":
            event.setdefault("in_parts", [])
        elif kind == "decision":
            _migrate_decision(event)
        elif kind in ("block", "summary"):
            _rename_in(event, "strategy")
        elif kind == "run":
            _rename_in(event, "strategy")
            run = event
        yield event


def _num_epochs(progress: Event, run: Event) -> Any:
    """Return the epochs of a `progress` event, which formats 1 and 2 did not log."""
    samples, num_train = progress.get("samples"), run.get("num_train")
    # The count of samples started from zero again after a resume.
    if isinstance(samples, int) and isinstance(num_train, int) and "resumed_from" not in run:
        return samples / max(1, num_train)
    return progress["data_epoch"]


def _migrate_decision(event: Event) -> None:
    if event.get("cause") == "the run begins":
        event["cause"] = "first plan"
    for option in (event.get("chosen"), *_list_in(event, "rejected")):
        _rename_in(option, "strategy")
    reasons = _list_in(event, "reasons")
    reasons[:] = map(_with_current_names, reasons)
    world = event.get("world")
    if isinstance(world, dict) and "devices" in world:
        for name in LATER_WORLD_FIELDS:
            world.setdefault(name, [])
        world.pop("can_limit_momentum", None)
        for estimate in _list_in(world, "learned"):
            _rename_in(estimate, "kind")


def _list_in(fields: Event, key: str) -> list[Any]:
    """Return a list, or an empty one, because readers also show logs with malformed fields."""
    value = fields.get(key)
    return value if isinstance(value, list) else []


def _rename_in(fields: object, key: str) -> None:
    if isinstance(fields, dict) and key in fields:
        fields[key] = _with_current_names(fields[key])


def _with_current_names(text: object) -> object:
    """Rewrite the strategies in a text as `repr` writes them now, so that equal ones match."""
    if not isinstance(text, str):
        return text
    return migrate_strategy(text)


def mark_unrecorded_epochs(events: Iterable[Mapping[str, Any]]) -> Iterator[Mapping[str, Any]]:
    """Add `is_unrecorded` to each `epoch` event whose samples may not all have been logged.

    Early runs on one device logged no `committed` events, and only the absence of those shows it.
    This step is therefore separate from `migrate_events`, whose callers may skip that kind.
    """
    is_logged = True  # whether the present run logs samples
    has_gap = False  # whether samples went unlogged since the last complete epoch
    for event in events:
        kind = event["kind"]
        if kind == "run":
            is_later = "format_version" in event or "resumed_round" in event
            is_logged = is_later or event.get("strategy") != ONE_DEVICE
        elif kind == "committed":
            is_logged = True
        elif kind == "checkpoint":
            has_gap |= not is_logged
        elif kind == "epoch":
            if has_gap or not is_logged:
                event = {**event, "is_unrecorded": True}
            has_gap = not is_logged
        yield event


def lacks_first_settings(events: Iterable[Mapping[str, Any]], step: int) -> bool:
    """Return whether a checkpoint is from before format 6, which added an optimizer's settings."""
    version = 0
    is_earlier = False
    for event in events:
        if event["kind"] == "run":
            version = event.get("format_version", 0)
        elif event["kind"] == "checkpoint" and event.get("step") == step:
            is_earlier = version < 6
    return is_earlier
