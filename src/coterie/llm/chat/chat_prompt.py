"""Builds the prompt to which a model responds in a conversation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from coterie.config.chat_options import Vision
from coterie.errors import JobError
from coterie.llm.chat.chat_template import NO_VISION, ChatTemplate, Message, Tools, check_messages
from coterie.llm.chat.escaped_text import encode
from coterie.llm.chat.image_inputs import image_template, process_images
from coterie.llm.chat.image_parts import IMAGES, images_of, read_image
from coterie.llm.chat.markers import Markers
from coterie.llm.generation.request import Request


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
    if images_of(checked := check_messages(messages)):
        raise JobError(NO_VISION)
    escaped = Markers.of(tokenizer).escaped(checked, tools)
    return encode(tokenizer, _template(tokenizer, options).prompt(*escaped))


def chat_request(
    tokenizer: Any,
    vision: Vision | None,
    messages: Sequence[Message],
    tools: Tools,
    folder: Path | None,
    options: Mapping[str, Any] | None = None,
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
    if vision is None or not (images := images_of(messages)):
        return Request(tuple(render_prompt(tokenizer, messages, tools, options)))
    files = [read_image(image["url"], folder) for image in images]
    escaped = Markers.of(tokenizer).escaped(messages, tools)
    prompt = image_template(_template(tokenizer, options), vision).prompt(*escaped)
    inputs = process_images(vision, prompt, files)
    return Request(inputs.tokens, images=inputs)


def _template(tokenizer: Any, options: Mapping[str, Any] | None) -> ChatTemplate:
    return ChatTemplate(tokenizer, Markers.of(tokenizer).escaped_values(options or {}))
