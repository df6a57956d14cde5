"""Joins records that each hold one message into conversations.

The rows of a conversation share an ID, or name their parent as in OpenAssistant's trees.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from coterie.errors import JobError
from coterie.llm.training_data.chat_forms import (
    MESSAGE_TEXTS,
    SPEAKERS,
    STANDARD_ROLES,
    is_filled,
    standard_role,
)
from coterie.llm.training_data.chat_messages import fields_of
from coterie.llm.training_data.chat_records import Records
from coterie.llm.training_data.record_parser import note_places

Row = tuple[str, dict[str, Any]]  # with its place
ORDERS = ("turn", "turn_id", "turn_index", "turn_number", "message_index", "position")
OUTRANKED = "Skipped the messages that are deleted or outranked by another, with their replies"


def join_message_rows(records: Records, kept: Collection[str]) -> tuple[Records, list[str]]:
    """Return one record for each conversation and warnings, or else the records as they are.

    A conversation in a tree gets those fields of its first message that `kept` names.
    """
    is_one_list = len(records) == 1 and isinstance(records[0][1], list)
    listed = (
        [(f"record {n}", r) for n, r in enumerate(records[0][1], 1)] if is_one_list else records
    )
    if not listed or not all(_is_message(each) for _, each in listed):
        return records, []
    rows = [(place, fields_of(each)) for place, each in listed]
    if any("parent_id" in fields for _, fields in rows):
        return _join_trees(rows, kept)
    if name := _conversation_id(rows):
        return [*_join_groups(rows, name)], []
    if is_one_list:
        return records, []
    raise JobError(
        "Each record is one message, but no field says which conversation it belongs to. Add the "
        "field `conversation_id`. To train on the texts alone, pass --columns text=NAME."
    )


def _is_message(record: object) -> bool:
    if not isinstance(record, Mapping):
        return False
    fields = fields_of(record)
    return _role(fields) in STANDARD_ROLES and not fields.keys().isdisjoint(MESSAGE_TEXTS)


def _role(fields: Mapping[str, Any]) -> object:
    return standard_role(next((fields[name] for name in SPEAKERS if name in fields), None))


def _conversation_id(rows: Sequence[Row]) -> str:
    """Return the ID with the most values among those whose groups have a prompt and a response."""
    counts = {}
    for name in (each for each in rows[0][1] if each.endswith("id") and each not in ORDERS):
        groups = _groups(rows, name)
        num_whole = sum(len({_role(fields) for _, fields in each}) > 1 for each in groups)
        if 2 * num_whole > len(groups):
            counts[name] = len(groups)
    return max(counts, key=counts.__getitem__, default="")


def _groups(rows: Sequence[Row], name: str) -> list[list[Row]]:
    groups: dict[str, list[Row]] = defaultdict(list)
    for place, fields in rows:
        groups[str(fields.get(name))].append((place, fields))
    return [*groups.values()]


def _join_groups(rows: Sequence[Row], name: str) -> Iterator[tuple[str, Any]]:
    order = next((n for n in ORDERS if all(str(f.get(n)).isdecimal() for _, f in rows)), "")
    for group in _groups(rows, name):
        group.sort(key=lambda row: int(row[1][order]) if order else 0)
        messages = [{k: v for k, v in f.items() if k not in (name, order)} for _, f in group]
        yield group[0][0], {"messages": messages}


def _join_trees(rows: Sequence[Row], kept: Collection[str]) -> tuple[Records, list[str]]:
    """Follow the best of ranked replies, and all of unranked ones."""
    name = "message_id" if "message_id" in rows[0][1] else "id"
    ids = {_id(fields.get(name)) for _, fields in rows}
    replies = defaultdict(list)
    for place, fields in rows:
        parent = _id(fields.get("parent_id"))
        if not _id(fields.get(name)) or (parent and parent not in ids):
            raise JobError(
                f"{place.capitalize()}: The message has no `{name}`, or its `parent_id` names no "
                "message of this file. Correct it, or remove the message with its replies."
            )
        replies[parent].append((place, fields))
    records: Records = []
    used: set[str] = set()
    paths = [[row] for row in reversed(replies.pop("", [])) if _is_approved(row[1])]
    while paths:
        path = paths.pop()
        if best := _best(replies.pop(_id(path[-1][1][name]), [])):
            paths += [[*path, row] for row in reversed(best)]
            continue
        # A response that several branches share is trained once.
        messages = [_message(fields) | ({"weight": 0} if p in used else {}) for p, fields in path]
        used.update(place for place, _ in path)
        first = path[0][1]
        records.append(
            (path[-1][0], {n: first[n] for n in kept if n in first} | {"messages": messages})
        )
    return records, note_places(OUTRANKED, [place for place, _ in rows if place not in used])


def _id(value: object) -> str:
    """Return an ID as a text. pandas writes integers as floats if some of them are missing."""
    return str(value).removesuffix(".0") if is_filled(value) else ""


def _is_approved(fields: Mapping[str, Any]) -> bool:
    deleted, review = (str(fields.get(name)).lower() for name in ("deleted", "review_result"))
    return deleted != "true" and review != "false"


def _best(replies: Sequence[Row]) -> list[Row]:
    approved = [row for row in replies if _is_approved(row[1])]
    ranked = [row for row in approved if _id(row[1].get("rank")).isdecimal()]
    return [min(ranked, key=lambda row: int(_id(row[1]["rank"])))] if ranked else approved


def _message(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {"role": _role(fields), "content": next(fields[n] for n in MESSAGE_TEXTS if n in fields)}
