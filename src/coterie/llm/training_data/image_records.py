"""Moves the images that a record lists beside its messages into those messages."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from coterie.config.chat_options import ChatOptions
from coterie.errors import JobError
from coterie.llm.chat.chat_template import Message
from coterie.llm.chat.image_parts import (
    IMAGES,
    image_path,
    images_of,
    is_image_part,
    is_path,
    url_of,
)
from coterie.llm.training_data.chat_forms import field_name, is_filled, parse_cell
from coterie.llm.training_data.chat_messages import take

IMAGE_FIELDS = (IMAGES, "image")
PLACEHOLDER = "<image>"  # as in the data of LLaVA
NO_PROMPT = (
    "An image needs a prompt. List the images in a table with the columns `image` and `prompt`."
)


def lists_images(record: object, options: ChatOptions) -> bool:
    """Check whether a record has images that the model can read, and that are not ignored."""
    if options.vision is None or not isinstance(record, Mapping):
        return False
    names = {*IMAGE_FIELDS} - {*map(field_name, options.ignore)}
    return any(field_name(name) in names and is_filled(value) for name, value in record.items())


def with_listed_images(messages: Sequence[Message], fields: dict[str, Any]) -> list[Message]:
    """Take the images from a record's fields, and put them where the messages have placeholders.

    Without placeholders, the images start the first message of the user.
    """
    placed = [_with_own_images(message) for message in messages]
    return _place(placed, urls) if (urls := _take_urls(fields)) else placed


def with_full_paths(messages: Sequence[Message], folder: Path) -> None:
    """Resolve the paths of images in checked messages, which start at the data file's folder."""
    for image in images_of(messages):
        if isinstance(image["url"], str) and is_path(image["url"]):
            image["url"] = str(image_path(image["url"], folder.absolute()))


def _with_own_images(message: Message) -> Message:
    fields = dict(message)
    return _place([fields], urls)[0] if (urls := _take_urls(fields)) else message


def _take_urls(fields: dict[str, Any]) -> list[str | None]:
    value = take(fields, IMAGE_FIELDS)[1] or []
    if isinstance(value, str) and value.startswith("["):  # a list in the cell of a table
        value = parse_cell(value if '"' in value else value.replace("'", '"'))
    return [*map(url_of, value if isinstance(value, list) else [value])]


def _place(messages: Sequence[Message], urls: Sequence[str | None]) -> list[Message]:
    contents = [[*_parts(message)] for message in messages]
    empty = [part for parts in contents for part in parts if _is_placeholder(part)]
    if not empty:
        empty = [{"type": "image"} for _ in urls]
        first = next((n for n, each in enumerate(messages) if each["role"] == "user"), 0)
        contents[first][:0] = empty
    if len(empty) != len(urls):
        raise JobError(
            f"The record lists {len(urls)} images, but its messages have places for {len(empty)}. "
            "Make the two numbers equal."
        )
    for part, url in zip(empty, urls, strict=True):
        part["url"] = url
    return [
        {**message, "content": parts} if any(map(is_image_part, parts)) else message
        for message, parts in zip(messages, contents, strict=True)
    ]


def _is_placeholder(part: object) -> bool:
    return is_image_part(part) and url_of(part) is None


def _parts(message: Message) -> Iterator[Any]:
    """Yield a copy of each part of a message, with a part for each placeholder in a prompt."""
    content = message.get("content") or ""
    for part in content if isinstance(content, list) else [{"type": "text", "text": content}]:
        text = part.get("text") if isinstance(part, Mapping) else None
        if not isinstance(text, str) or PLACEHOLDER not in text or message["role"] == "assistant":
            yield dict(part) if isinstance(part, Mapping) else part
            continue
        for number, piece in enumerate(text.split(PLACEHOLDER)):
            yield from [{"type": "image"}] if number else []
            yield from [{"type": "text", "text": piece.strip("\n")}] if piece.strip("\n") else []
