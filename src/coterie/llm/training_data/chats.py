"""Reads conversations and texts for fine-tuning from the records of a file."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from coterie.config.chat_options import DEFAULT_OPTIONS, ChatOptions, ColumnRole, Condition
from coterie.data.features.text_tokens import count_words
from coterie.data.files.data_file import DataFile
from coterie.data.files.sources import files_of, reading
from coterie.errors import JobError
from coterie.llm.chat.chat_template import (
    NO_VISION,
    REASONING_FIELDS,
    Message,
    Tools,
    check_messages,
    check_text,
)
from coterie.llm.chat.image_parts import IMAGES, images_of, is_image_part
from coterie.llm.training_data.chat_forms import (
    COLUMN_NAMES,
    CONTEXTS,
    CONVERSATIONS,
    FORMS,
    KNOWN_FORMS,
    NAME_COLUMNS,
    OTHER_FORMS,
    PAIR_NAMES,
    PROMPTS,
    REASONINGS,
    RESPONSES,
    SYSTEM_PROMPTS,
    are_messages,
    field_name,
    is_filled,
    leaves,
)
from coterie.llm.training_data.chat_marks import IN_MESSAGE, Marks
from coterie.llm.training_data.chat_messages import (
    as_tool,
    decode_arguments,
    fields_of,
    from_json,
    give_usual_names,
    merge_repeated_prompt,
    messages_in_cell,
    parse_messages,
    parse_turns,
    take,
)
from coterie.llm.training_data.chat_records import Records
from coterie.llm.training_data.chat_transcripts import parse_transcript
from coterie.llm.training_data.image_records import (
    NO_PROMPT,
    lists_images,
    with_full_paths,
    with_listed_images,
)
from coterie.llm.training_data.message_rows import join_message_rows
from coterie.llm.training_data.record_parser import (
    RecordParser,
    note_fields,
    note_places,
    parse_file,
)
from coterie.llm.training_data.unused_texts import UnusedTexts

MESSAGE_FIELDS = ("role", "content", "weight", "tool_calls")
TRANSCRIPTS = (
    "These texts are transcripts, so they are trained as conversations. To train them as plain "
    "texts, pass --columns text=text"
)
MAX_TEXT_CHARS = 100_000_000
# A conversation is rendered again for each response, and is tokenized in one piece.
MAX_CONVERSATION_CHARS = 2_000_000
MAX_MESSAGES = 1_000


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


def read_chats(
    path: Path | DataFile,
    options: ChatOptions = DEFAULT_OPTIONS,
    is_training: bool = True,
    is_required: bool = True,
) -> tuple[list[Chat], list[str]]:
    """Return the conversations and texts in a file, and warnings about it.

    Only a file for training must have all the fields that the options name. Unless the file is
    required, all of its responses may be marked as bad.

    Raises:
        JobError: If the file cannot be read, has a bad record, or has nothing to train on.
    """
    [file] = files_of(path)
    with reading(path):
        parser, notes = parse_file(file, header_forms(options), options, is_training, _Parser)
        if not parser.chats and (is_required or not parser.excluded):
            raise JobError(
                "Every response is empty, marked as bad or excluded by --keep. Check the records."
                if parser.excluded
                else "No record has a response or a text to train on. Add the responses."
            )
        if is_training and options.data_version > 4 and "response" not in options.columns:
            parser.unused_texts.check()
    for chat in parser.chats if options.vision else ():
        with_full_paths(chat.messages, file.path.parent)
    return parser.chats, notes


def header_forms(options: ChatOptions) -> list[tuple[str, ...]]:
    """Return the sets of columns by which the header of a table is found."""
    own = tuple(map(field_name, options.columns.values()))
    known = [*FORMS, *PAIR_NAMES, *OTHER_FORMS]  # Pairs are read so that their refusal can say why.
    return [own, *known] if own else known


def parse_prompts(
    place: str, record: object, options: ChatOptions, answered: list[str] | None = None
) -> Iterator[tuple[Chat, dict[str, Any]]]:
    """Yield the chats of a record without their final responses, and the unused fields.

    The place is added to `answered` if such a response is not empty.
    """
    for fields in _instances(fields_of(record)):
        for name in options.ignore:
            fields.pop(field_name(name), None)
        own = {role: name for role, name in options.columns.items() if field_name(name) in fields}
        if "response" in options.columns and own:
            own["response"] = options.columns["response"]
        _rename(fields, own)
        if options.data_version > 4 and "text" not in own:
            give_usual_names(fields, needs_response=False)
        if lists_images(fields, options) and fields.keys().isdisjoint((*PROMPTS, *CONVERSATIONS)):
            if "text" not in fields:
                raise JobError(NO_PROMPT)
            fields["prompt"] = fields.pop("text")
        if fields.keys() & PROMPTS and fields.keys().isdisjoint((*RESPONSES, *CONVERSATIONS)):
            fields["response"] = ""
        chat = _take_chat(place, fields, options)
        messages = _checked(_without_ignored(chat.messages, options), options)
        if messages and messages[-1]["role"] == "assistant":
            response = messages.pop()
            if answered is not None and (response["content"].strip() or "tool_calls" in response):
                answered.append(place)
        if not (messages or chat.text.strip()):
            raise JobError("The record has no prompt. Add one, or remove the record.")
        yield replace(chat, messages=messages), fields


def parse_chat(place: str, fields: dict[str, Any], options: ChatOptions) -> tuple[Chat, list[str]]:
    """Return the conversation in a record's fields, and the names of those that it does not use."""
    is_ignored = Marks(options).is_ignored
    fields = {name: value for name, value in fields.items() if not is_ignored(name)}
    replaced = _rename(fields, options.columns)
    chat = _take_chat(place, fields, options)
    chat = replace(chat, messages=_checked(_without_ignored(chat.messages, options), options))
    check_size(chat)
    return chat, [name for name, value in (fields | replaced).items() if is_filled(value)]


class _Parser(RecordParser):
    """Turns records into the chats whose responses are imitated."""

    def __init__(self, options: ChatOptions) -> None:
        super().__init__(options)
        self.chats: list[Chat] = []
        self._empty: list[str] = []
        self._unanswered: list[str] = []
        self._transcripts: list[str] = []
        self._row_notes: list[str] = []
        self.unused_texts = UnusedTexts()

    def joined(self, records: Records) -> Records:
        if self.options.data_version > 4 and not self.options.columns:
            paths = (field_name(Condition.parse(each).path) for each in self.options.keep)
            kept = [path.partition(".")[0] for path in paths]
            records, self._row_notes = join_message_rows(records, kept)
        return records

    def names_in(self, record: Any) -> Iterable[str]:
        return (name for fields in _instances(fields_of(record)) for name in fields)

    def add(self, place: str, record: Any) -> None:
        for fields in _instances(fields_of(record)):
            self._add(place, fields)

    def notes(self) -> list[str]:
        marks = self.marks
        excluded = (
            f"Skipped the responses that are marked as bad by {', '.join(sorted(marks.used))} "
            f"({len(self.excluded):,} in all)"
        )
        disregarded = (
            "Responses are trained on even if they are marked as bad. Set `task.data_version` to 5 "
            "to respect these fields"
        )
        unused = (path for path in marks.unused if path not in marks.used)
        return [
            *self._row_notes,
            *note_places(TRANSCRIPTS, self._transcripts),
            *note_places(excluded, self.excluded),
            *note_places("Skipped because there is no response or text to train on", self._empty),
            *note_places("The messages after the last response are not used", self._unanswered),
            *note_fields("These fields are not used for training", unused),
            *note_fields(disregarded, marks.disregarded),
        ]

    def _add(self, place: str, fields: dict[str, Any]) -> None:
        fields = {name: value for name, value in fields.items() if not self.marks.is_ignored(name)}
        replaced = _rename(fields, self.options.columns)
        self.marks.refuse_pairs(fields.items())
        is_current = self.options.data_version > 4
        if is_current and "text" not in self.options.columns:
            give_usual_names(fields)
        has_text = is_filled(fields.get("text"))
        chat = _take_chat(place, fields, self.options)
        if has_text and chat.messages and "text" not in fields:
            self._transcripts.append(place)
        if is_current:
            chat = _with_reasoning(chat, fields, is_named="reasoning" in self.options.columns)
        num_excluded = len(self.excluded)
        if not self.marks.allows_record(fields | replaced, bool(chat.messages)):
            self.excluded.append(place)
            return
        messages = _checked([self._judged(place, each) for each in chat.messages], self.options)
        chat = Chat(place, messages, chat.tools, chat.text)
        if self.options.data_version > 1:
            check_size(chat)
        if chat.responses or chat.text.strip():
            self.chats.append(chat)
            if messages:
                unused = {n: value for n, value in fields.items() if n not in self.marks.used}
                self.unused_texts.add(messages, unused)
            if messages and messages[-1]["role"] != "assistant":
                self._unanswered.append(place)
        elif len(self.excluded) == num_excluded:
            self._empty.append(place)

    def _judged(self, place: str, message: Message) -> Message:
        """Return the message without its marks, and with a weight of 0 if it is a bad response."""
        marks = self.marks
        extra = {name: value for name, value in message.items() if name not in MESSAGE_FIELDS}
        if isinstance(parts := message["content"], list):
            objects = (p for p in parts if isinstance(p, dict) and not is_image_part(p))
            extra["content"] = [{k: p[k] for k in p if k not in ("type", "text")} for p in objects]
            paths = (path for path, _ in leaves(extra["content"], "messages.content"))
            marks.unused.update((path, None) for path in paths if not marks.is_ignored(path))
        is_response = message["role"] == "assistant" and message.get("weight") != 0
        if not marks.allows_message(extra, is_response):
            self.excluded.append(place)
            message = {**message, "weight": 0}
        if not extra:
            return message
        paths_of = {name: IN_MESSAGE + name for name in extra if name != "content"}
        spent = {n for n, p in paths_of.items() if p in marks.used or marks.is_ignored(p)}
        return {name: value for name, value in message.items() if name not in spent}


def _with_reasoning(chat: Chat, fields: dict[str, Any], is_named: bool) -> Chat:
    """Move a record's reasoning into its last response, unless that response has its own."""
    texts = {name: value for name in REASONINGS if isinstance(value := fields.get(name), str)}
    # A single word, such as "on" or "high", is a setting with which the data was generated.
    name = next((n for n, text in texts.items() if count_words(text) > (not is_named)), "")
    positions = [n for n, each in enumerate(chat.messages) if each["role"] == "assistant"]
    if not (name and positions):
        return chat
    response = chat.messages[positions[-1]]
    content = str(response["content"])
    if "</think>" in content or any(response.get(each) for each in REASONING_FIELDS):
        return chat
    reasoning = check_text(fields.pop(name), f"The field `{name}`").strip()
    reasoning = reasoning.removeprefix("<think>").removesuffix("</think>").strip()
    if reasoning in content:
        return chat
    messages = [*chat.messages]
    messages[positions[-1]] = {**response, "reasoning_content": reasoning}
    return replace(chat, messages=messages)


def _without_ignored(messages: Sequence[Message], options: ChatOptions) -> list[Message]:
    is_ignored = Marks(options).is_ignored
    return [
        {k: v for k, v in each.items() if k in MESSAGE_FIELDS or not is_ignored(IN_MESSAGE + k)}
        for each in messages
    ]


def _checked(messages: Sequence[Message], options: ChatOptions) -> list[dict[str, Any]]:
    checked = check_messages(messages) if messages else []
    if options.vision is None and images_of(checked):
        raise JobError(NO_VISION)
    if options.data_version > 1:
        decode_arguments(checked)
    return checked


def check_size(chat: Chat) -> None:
    """Raise JobError if a record is too large to be rendered and tokenized."""
    texts = (value for each in chat.messages for name, value in each.items() if name != IMAGES)
    num_chars = sum(len(str(value)) for value in texts)
    for size, limit, unit in (
        (len(chat.text), MAX_TEXT_CHARS, "characters"),
        (num_chars + len(str(chat.tools or "")), MAX_CONVERSATION_CHARS, "characters"),
        (len(chat.messages), MAX_MESSAGES, "messages"),
    ):
        if size > limit:
            raise JobError(
                f"The record has {size:,} {unit}, but the limit is {limit:,}. Split it into "
                "several records, or remove it."
            )


def _rename(fields: dict[str, Any], columns: Mapping[ColumnRole, str]) -> dict[str, Any]:
    """Give the user's columns their standard names, and return the fields that they replace."""
    if not columns:
        return {}
    named: dict[str, Any] = {role: fields.get(field_name(name)) for role, name in columns.items()}
    for name in columns.values():
        fields.pop(field_name(name), None)
    if "response" in named and "prompt" not in named:  # The conversation leads up to the response.
        earlier = named.pop("messages", None)
        if earlier is None and fields.keys().isdisjoint(PROMPTS):
            earlier = take(fields, CONVERSATIONS)[1]
        if earlier:
            named["prompt"] = earlier
    rivals = [name for role in named for name in COLUMN_NAMES[role]]
    if named.keys() & {"prompt", "response", "text"}:
        rivals += CONVERSATIONS
    if "text" in named:
        rivals += [*PROMPTS, *RESPONSES]
    replaced = {name: fields.pop(name) for name in rivals if name in fields}
    fields.update(named)
    return replaced


def _instances(fields: dict[str, Any]) -> list[dict[str, Any]]:
    """Expand Self-Instruct's form, in which an instruction has several inputs and outputs."""
    if "instruction" not in fields or not isinstance(fields.get("instances"), list):
        return [fields]
    instances = fields.pop("instances")
    return [
        fields
        | own
        | {f"{name} (outside instances)": fields[name] for name in own if name in fields}
        for own in map(fields_of, instances)
    ] or [fields]


def _take_text(fields: dict[str, Any], names: Sequence[str]) -> str:
    name, value = take(fields, names)
    if name in CONTEXTS and isinstance(value, list):  # such as passages, or a question's choices
        return "\n".join(_as_text(name, each) for each in value)
    return _as_text(name, value)


def _as_text(name: str, value: object) -> str:
    return str(value) if type(value) in (int, float) else check_text(value, f"The field `{name}`")


def _take_chat(place: str, fields: dict[str, Any], options: ChatOptions) -> Chat:
    """Build a chat whose messages are not yet checked, and remove the fields that it uses."""
    names = set(fields)
    if not any(names.issuperset(form) for form in FORMS):
        hint = " To train on prompts alone, pass --reward or --teacher."
        raise JobError(
            f"The record has the fields {', '.join(fields) or 'of no known form':.200}, but needs "
            f"{KNOWN_FORMS}. {NAME_COLUMNS}{hint if names & {*PROMPTS, 'problem'} else ''}"
        )
    if conversation := take(fields, CONVERSATIONS)[1]:
        messages = parse_turns(from_json(conversation, "The conversation"))
    elif names.intersection(PROMPTS) and names.intersection(RESPONSES):
        messages = _take_exchange(fields, options.data_version)
    else:
        messages = []
    if not messages:
        text = _take_text(fields, ["text"])
        if options.data_version < 5 or "text" in options.columns:
            return Chat(place, text=text)
        if not (messages := parse_transcript(text)):
            return Chat(place, text=text)
    if options.vision is not None:
        messages = [*map(dict, with_listed_images(messages, fields))]
    if (system := _take_text(fields, SYSTEM_PROMPTS)) and messages[0].get("content") != system:
        messages.insert(0, {"role": "system", "content": system})
    tools = from_json(take(fields, ["tools"])[1] or [], "The field `tools`")
    if not isinstance(tools, list) or not all(isinstance(tool, Mapping) for tool in tools):
        raise JobError("The field `tools` is not a list of objects. Correct it.")
    if options.data_version > 1:  # ShareGPT lists bare functions, unlike the requests of clients.
        tools = [t if t.keys() & {"type", "function"} else as_tool(t) for t in tools]
    return Chat(place, messages, tools or None)


def _take_exchange(fields: dict[str, Any], data_version: int) -> list[Any]:
    """Return the messages of a prompt and its response. Each is a text or a list of messages."""
    (prompt_name, prompt), (response_name, response) = (
        take(fields, names) for names in (PROMPTS, RESPONSES)
    )
    if not prompt_name and not response_name:
        return []
    if not prompt_name:
        raise JobError("The record has a response, but its prompt is empty. Add the prompt.")
    if isinstance(prompt := messages_in_cell(prompt, data_version), list):
        response = messages_in_cell(response, data_version)
        earlier = [{**each, "weight": 0} for each in parse_messages(prompt)]
    else:
        parts = (_as_text(prompt_name, prompt), _take_text(fields, CONTEXTS))
        content = "\n\n".join(part for part in parts if part.strip())
        earlier = [*_history(take(fields, ["history"])[1]), {"role": "user", "content": content}]
    if are_messages([response]):
        response = [response]
    if data_version > 1:
        with suppress(JobError):  # A text may only resemble messages.
            if whole := merge_repeated_prompt(earlier, messages_in_cell(response, data_version)):
                return whole
    if isinstance(response, list):
        later = parse_messages(response)
        starts_again = earlier[-1]["role"] == "user" and later[0]["role"] in ("system", "user")
        if starts_again and data_version > 1:
            raise JobError(
                "The response starts with a prompt that differs from the record's prompt. If it "
                "holds the whole conversation, name its field with --columns messages=NAME."
            )
        return [*earlier, *later]
    return [*earlier, {"role": "assistant", "content": _as_text(response_name, response)}]


def _history(history: object) -> list[dict[str, Any]]:
    """Return the earlier turns of an Alpaca record."""
    pairs = from_json(history or [], "The field `history`")
    if not isinstance(pairs, list) or any(not isinstance(p, list) or len(p) != 2 for p in pairs):
        raise JobError("The field `history` is not a list of [prompt, response] pairs. Correct it.")
    return [
        {"role": role, "content": content}
        for pair in pairs
        for role, content in zip(("user", "assistant"), pair, strict=True)
    ]
