"""Reads conversations and texts for fine-tuning from JSON, CSV, Parquet and text files.

Every record becomes a `Chat`, is reported in a note, or causes an error that names its line.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from coterie.config.installed import require_package
from coterie.config.text_encoding import parse_text
from coterie.data.csv_table import MAX_TITLE_ROWS, CsvText, parse_csv
from coterie.data.json_samples import parse_json
from coterie.data.sample_files import reading
from coterie.errors import JobError, quoted
from coterie.llm.chat_template import Message, Tools, check_messages, check_text
from coterie.runs.log.event_text import join_some

CONVERSATIONS = ("messages", "conversations", "conversation")
PROMPTS = ("instruction", "prompt", "question", "input", "user")
CONTEXTS = ("input", "context")  # appended to the prompt
RESPONSES = ("output", "completion", "answer", "response", "assistant")
SYSTEM_PROMPTS = ("system", "system_prompt")
FORMS = (
    *((name,) for name in CONVERSATIONS),
    *((prompt, response) for prompt in PROMPTS for response in RESPONSES),
    ("text",),
)
KNOWN_FORMS = (
    "`messages`, `conversations`, `instruction` and `output`, `prompt` and `completion`, "
    "`question` and `answer`, or `text`"
)
SHAREGPT_ROLES = {"human": "user", "gpt": "assistant", "bot": "assistant", "model": "assistant"}
_LIST_SEPARATOR = re.compile(r"[\s,]*")

Records = list[tuple[str, Any]]  # each record with its place, such as "line 3"


@dataclass(frozen=True)
class Chat:
    """A conversation, or a plain text if it has no messages."""

    place: str
    messages: Sequence[Message] = ()
    tools: Tools = None
    text: str = ""

    @property
    def responses(self) -> list[int]:
        """The positions of the messages to train on. OpenAI's `weight: 0` excludes a message."""
        return [
            position
            for position, message in enumerate(self.messages)
            if position > 0  # A greeting that opens the conversation has no prompt.
            and message["role"] == "assistant"
            and message.get("weight") != 0
            and (message["content"].strip() or "tool_calls" in message)
        ]


def read_chats(path: Path) -> tuple[list[Chat], list[str]]:
    """Return the conversations and texts in a file, and warnings about it.

    Raises:
        JobError: If the file cannot be read, has a bad record, or has nothing to train on.
    """
    with reading(path):
        records, notes = _read_records(path)
        chats, unread = _parse_records(records)
        usable = [chat for chat in chats if chat.responses or chat.text.strip()]
        empty = [chat.place for chat in chats if not (chat.responses or chat.text.strip())]
        if not usable:
            raise JobError(
                "No record has a response or a text to train on. Add the assistant's responses."
            )
    notes += note_places("Skipped because there is no response or text to train on", empty)
    if unread:
        notes.append(f"These fields are not used for training: {join_some(unread, ', '):.200}.")
    return usable, notes


def note_places(text: str, places: Sequence[str]) -> list[str]:
    """Return a warning that lists some of the places, or none if there are no places."""
    return [f"{text}: {join_some([*dict.fromkeys(places)], ', ')}."] if places else []


def _parse_records(records: Records) -> tuple[list[Chat], list[str]]:
    """Return the chats and the names of unread fields, or report all bad records at once."""
    chats: list[Chat] = []
    unread: dict[str, None] = {}
    problems: dict[str, JobError] = {}
    for place, record in records:
        try:
            for fields in _instances(_fields(record)):
                chats.append(_take_chat(place, fields))
                unread.update(dict.fromkeys(fields))
        except JobError as error:
            problems[place] = error
    if problems:
        first, *others = problems
        more = note_places("There are more bad records", others)
        raise JobError(" ".join([f"{first.capitalize()}: {problems[first]}", *more]))
    return chats, [*unread]


def _fields(record: object) -> dict[str, Any]:
    """Return the fields of a record by their lower-case names."""
    if isinstance(record, list):
        return {"messages": record}
    if isinstance(record, str):
        return {"text": record}
    if not isinstance(record, Mapping):
        raise JobError(f"The record is {record!r:.60}. Write it as an object with {KNOWN_FORMS}.")
    fields = {_field_name(name): value for name, value in record.items()}
    if len(fields) < len(record):
        raise JobError("Two fields have names that differ only in case or spacing. Rename one.")
    return fields


def _field_name(name: str) -> str:
    return "_".join(name.replace("\ufeff", "").replace("\u200b", "").lower().split())


def _instances(fields: dict[str, Any]) -> list[dict[str, Any]]:
    """Expand Self-Instruct's form, in which an instruction has several inputs and outputs."""
    if "instruction" not in fields or not isinstance(fields.get("instances"), list):
        return [fields]
    instances = fields.pop("instances")
    return [{**fields, **_fields(each)} for each in instances] or [fields]


def _take(fields: dict[str, Any], names: Sequence[str]) -> tuple[str, Any]:
    """Remove all empty fields among `names` and the first filled one, and return the latter."""
    for name in names:
        value = fields.pop(name, None)
        is_nan = isinstance(value, float) and math.isnan(value)  # an empty cell in pandas
        if value not in (None, "", []) and not is_nan:
            return name, value
    return "", ""


def _take_text(fields: dict[str, Any], names: Sequence[str]) -> str:
    return _as_text(*_take(fields, names))


def _as_text(name: str, value: object) -> str:
    return str(value) if type(value) in (int, float) else check_text(value, f"The field `{name}`")


def _take_chat(place: str, fields: dict[str, Any]) -> Chat:
    """Build a chat, and remove the fields that it uses."""
    names = set(fields)
    if not any(names.issuperset(form) for form in FORMS):
        raise JobError(
            f"The record has the fields {', '.join(fields) or 'of no known form':.200}, but needs "
            f"{KNOWN_FORMS}. Add or rename them."
        )
    if conversation := _take(fields, CONVERSATIONS)[1]:
        messages = _messages(_from_json(conversation, "The conversation"))
    elif names.intersection(PROMPTS) and names.intersection(RESPONSES):
        messages = _take_exchange(fields)
    else:
        messages = []
    if not messages:
        return Chat(place, text=_take_text(fields, ["text"]))
    if (system := _take_text(fields, SYSTEM_PROMPTS)) and messages[0].get("content") != system:
        messages.insert(0, {"role": "system", "content": system})
    tools = _from_json(_take(fields, ["tools"])[1] or [], "The field `tools`")
    if not isinstance(tools, list) or not all(isinstance(tool, Mapping) for tool in tools):
        raise JobError("The field `tools` is not a list of objects. Correct it.")
    return Chat(place, check_messages(messages), tools or None)


def _take_exchange(fields: dict[str, Any]) -> list[Any]:
    """Return the messages of a prompt and its response. Each is a text or a list of messages."""
    (prompt_name, prompt), (response_name, response) = (
        _take(fields, names) for names in (PROMPTS, RESPONSES)
    )
    if not prompt_name and not response_name:
        return []
    if not prompt_name:
        raise JobError("The record has a response, but its prompt is empty. Add the prompt.")
    if isinstance(prompt := _messages_in_cell(prompt), list):
        response = _messages_in_cell(response)
        earlier = [{**each, "weight": 0} for each in check_messages(_messages(prompt))]
    else:
        parts = (_as_text(prompt_name, prompt), _take_text(fields, CONTEXTS))
        content = "\n\n".join(part for part in parts if part.strip())
        earlier = [*_history(_take(fields, ["history"])[1]), {"role": "user", "content": content}]
    if isinstance(response, list):
        return [*earlier, *_messages(response)]
    return [*earlier, {"role": "assistant", "content": _as_text(response_name, response)}]


def _messages_in_cell(value: object) -> Any:
    """Parse a list of messages that is stored as JSON, and return any other value unchanged."""
    if isinstance(value, str) and value.startswith("["):
        with suppress(ValueError, RecursionError):
            if _are_messages(parsed := json.loads(value)):
                return parsed
    return value


def _history(history: object) -> list[dict[str, Any]]:
    """Return the earlier turns of an Alpaca record."""
    pairs = _from_json(history or [], "The field `history`")
    if not isinstance(pairs, list) or any(not isinstance(p, list) or len(p) != 2 for p in pairs):
        raise JobError("The field `history` is not a list of [prompt, response] pairs. Correct it.")
    return [
        {"role": role, "content": content}
        for pair in pairs
        for role, content in zip(("user", "assistant"), pair, strict=True)
    ]


def _messages(conversation: object) -> list[dict[str, Any]]:
    """Convert ShareGPT's `from` and `value`, and its names of roles."""
    if not isinstance(conversation, list) or not all(isinstance(m, Mapping) for m in conversation):
        raise JobError(
            f"The messages are {conversation!r:.60}. Write them as a list of objects with `role` "
            "and `content`."
        )
    messages = []
    for message in map(_fields, conversation):
        role = _take(message, ["role", "from"])[1]
        role = role.strip().lower() if isinstance(role, str) else role
        if message.get("content") is None:
            message["content"] = message.pop("value", None)
        if message.get("weight") not in (None, 0, 1):
            raise JobError(f"A message has the weight {message['weight']!r:.20}. Use 0 or 1.")
        messages.append({**message, "role": SHAREGPT_ROLES.get(str(role), role)})
    return messages


def _from_json(value: object, name: str) -> Any:
    """Parse a list that is stored as JSON in a cell."""
    try:
        return json.loads(value) if isinstance(value, str) else value
    except (ValueError, RecursionError):
        raise JobError(f"{name} is not valid JSON: {value!r:.60}. Correct it.") from None


def _read_records(path: Path) -> tuple[Records, list[str]]:
    suffix = path.suffix.lower()
    parsers: dict[str, Callable[[str], tuple[Records, list[str]]]] = {
        **dict.fromkeys((".jsonl", ".ndjson"), lambda text: (_json_records(text, True), [])),
        ".json": lambda text: (_json_records(text, False), []),
        **dict.fromkeys((".csv", ".tsv"), _table_records),
        **dict.fromkeys((".txt", ".md"), _text_records),
    }
    path.stat()
    if suffix == ".parquet":
        return _parquet_records(path), []
    if suffix not in parsers:
        raise JobError("Use a .jsonl, .json, .csv, .tsv, .parquet or .txt file as the data.")

    def parse(text: str) -> tuple[Records, list[str]]:
        if not text.strip():
            raise JobError("The file is empty. Check its path.")
        return parsers[suffix](re.sub("\r\n?", "\n", text))

    return parse_text(path.read_bytes(), "the data", parse)


def _json_records(text: str, is_lines: bool) -> Records:
    parsed = parse_json(text, is_lines)
    content, lines = parsed.content, parsed.lines
    if not isinstance(content, list):
        return _numbered("record", _unwrap(content))
    if _are_messages(content):
        return _numbered("record", [content])
    lines = lines or tuple(_item_lines(text, len(content)))
    if len(set(lines)) < len(lines):
        return _numbered("record", content)
    return [(f"line {line}", record) for line, record in zip(lines, content, strict=True)]


def _item_lines(text: str, count: int) -> Iterator[int]:
    """Yield the line on which each item of a valid JSON list starts."""
    decoder, end, counted, line = json.JSONDecoder(parse_int=float), text.index("[") + 1, 0, 1
    for _ in range(count):
        gap = _LIST_SEPARATOR.match(text, end)
        start = gap.end() if gap else end
        line, counted = line + text.count("\n", counted, start), start
        yield line
        end = decoder.raw_decode(text, start)[1]


def _unwrap(content: object) -> list[Any]:
    """Return the records of an object such as `{"data": [...]}`, or of pandas' `to_json`."""
    if not isinstance(content, dict) or not content:
        return [content]
    columns = [*content.values()]
    if all(isinstance(each, dict) and each.keys() == columns[0].keys() for each in columns):
        return [{name: each[row] for name, each in content.items()} for row in columns[0]]
    lists = [name for name, value in content.items() if isinstance(value, list)]
    if len(lists) != 1:
        return [content]
    items = content[lists[0]]
    has_form = any(set(map(_field_name, content)).issuperset(form) for form in FORMS)
    is_wrapper = not has_form or (lists[0] in (*CONVERSATIONS, "text") and not _are_messages(items))
    return list(items) if is_wrapper else [content]


def _are_messages(items: Sequence[object]) -> bool:
    return bool(items) and all(
        isinstance(item, dict) and ("role" in item or item.keys() >= {"from", "value"})
        for item in items
    )


def _numbered(word: str, records: Sequence[Any]) -> Records:
    return [(f"{word} {number}", record) for number, record in enumerate(records, start=1)]


def _find_header(text: str, num_rows: int) -> list[str]:
    """Return the cells that name a known form in the first rows of a table."""
    rows = [
        {_field_name(cell): cell for cell in row}
        for candidate in CsvText.candidates(text, has_text=True)
        for row in candidate.preview()[:num_rows]
    ]
    found = ([row[n] for n in form] for form in FORMS for row in rows if row.keys() >= set(form))
    return next(found, [])


def _table_records(text: str) -> tuple[Records, list[str]]:
    if not (wanted := _find_header(text, MAX_TITLE_ROWS)):
        first_line = text.strip().partition("\n")[0]
        raise JobError(
            f"The table starts with {first_line!r:.80}, but needs a header with the columns "
            f"{KNOWN_FORMS}. Add or rename them."
        )
    table = parse_csv(text, wanted, texts=[*wanted, *PROMPTS, *CONTEXTS, *SYSTEM_PROMPTS])
    names = [name or f"column {number}" for number, name in enumerate(table.names, start=1)]
    if repeated := [name for name in names if names.count(name) > 1]:
        raise JobError(f"The column {repeated[0]} occurs more than once. Rename all but one.")
    records = [
        (f"line {line}", {n: c for n, c in zip(names, row, strict=True) if c or n in table.names})
        for line, row in zip(table.line_numbers, table.rows, strict=True)
    ]
    return records, [*table.notes]


def _text_records(text: str) -> tuple[Records, list[str]]:
    """Read one document, unless the file holds JSON or a table, as spreadsheets save them."""
    if re.match(r'\s*(\[\s*)?\{\s*"', text):
        return _json_records(text, is_lines=False), []
    if len(_find_header(text.lstrip().partition("\n")[0], 1)) > 1:
        return _table_records(text)
    return [("line 1", {"text": text.strip("\n")})], []


def _parquet_records(path: Path) -> Records:
    require_package("pyarrow", "a Parquet file")
    from pyarrow import ArrowException, parquet

    try:
        rows = parquet.read_table(path).to_pylist()
    except ArrowException as error:
        raise JobError(f"The file is not valid Parquet ({quoted(error)}). Save it again.") from None
    return _numbered("row", [{k: without_nulls(v) for k, v in row.items()} for row in rows])


def without_nulls(value: Any) -> Any:
    """Remove null fields, with which Parquet gives each object the fields of all other rows."""
    if isinstance(value, dict):
        return {name: without_nulls(each) for name, each in value.items() if each is not None}
    return [without_nulls(each) for each in value] if isinstance(value, list) else value
