"""Builds the prompt to which a model responds in a conversation."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from coterie.config.chat_options import Vision
from coterie.errors import JobError
from coterie.llm.chat.chat_template import NO_VISION, ChatTemplate, Message, Tools, check_messages
from coterie.llm.chat.escaped_text import encode
from coterie.llm.chat.image_inputs import image_template, process_images
from coterie.llm.chat.image_parts import IMAGES, images_of, read_image
from coterie.llm.chat.markers import Markers
from coterie.llm.generation.request import Prefill, Request


class Prompt(NamedTuple):
    """A rendered conversation, and where it ends if that is within a response."""

    text: str
    prefill: Prefill | None = None


Write = Callable[[ChatTemplate, Sequence[Message], Tools], Prompt]


def write_prompt(template: ChatTemplate, messages: Sequence[Message], tools: Tools) -> Prompt:
    """Render checked messages as they are, followed by the start of the assistant's turn."""
    return Prompt(template.prompt(*Markers.of(template.tokenizer).escaped(messages, tools)))


def render_prompt(
    tokenizer: Any,
    messages: Sequence[Message],
    tools: Tools = None,
    options: Mapping[str, Any] | None = None,
) -> list[int]:
    """Return the token ids of a conversation, followed by the start of the assistant's turn.

    Raises:
        JobError: If a message is malformed, or the template cannot express the conversation.
    """
    return [*chat_request(tokenizer, None, messages, tools, None, options).prompt]


def chat_request(
    tokenizer: Any,
    vision: Vision | None,
    messages: Sequence[Message],
    tools: Tools,
    folder: Path | None,
    options: Mapping[str, Any] | None = None,
    write: Write = write_prompt,
) -> Request:
    """Return the request for the assistant's next message.

    The paths of images start at `folder`. Without it, only data URLs are accepted.
    """
    messages = check_messages(messages)
    if vision is not None and any(m.get(IMAGES) and not images_of([m]) for m in messages):
        raise JobError(
            "A message has the field `images`. Send each image as a part of its `content`, with "
            "the type `image_url`."
        )
    template = ChatTemplate(tokenizer, Markers.of(tokenizer).escaped_values(options or {}))
    if not (images := images_of(messages)):
        text, prefill = write(template, messages, tools)
        return Request(tuple(encode(tokenizer, text)), prefill=prefill)
    if vision is None:
        raise JobError(NO_VISION)
    files = [read_image(image["url"], folder) for image in images]
    text, prefill = write(image_template(template, vision), messages, tools)
    inputs = process_images(vision, text, files)
    return Request(inputs.tokens, images=inputs, prefill=prefill)
