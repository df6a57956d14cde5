"""Turns conversations with images into examples, which start with the prompts that are served."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coterie.config.chat_options import Vision
from coterie.llm.chat.image_inputs import process_images
from coterie.llm.chat.image_parts import images_of, is_path, read_image
from coterie.llm.training_data.chat_rendering import Turns
from coterie.llm.training_data.chats import Chat
from coterie.llm.training_data.prompt_tokens import Labeller, Tokens


class ImagePrompt(NamedTuple):
    """What the processor needs to prepare the images of an example again, in each epoch."""

    text: str
    urls: Sequence[str]  # full paths or data URLs
    digest: str  # of the images


class ExampleTokens(NamedTuple):
    """The tokens of an example. If it has images, all of them are in its first prompt."""

    ids: NDArray[np.int32]
    is_label: NDArray[np.bool_]
    prompt: ImagePrompt | None = None


class _Responses(NamedTuple):
    """Consecutive responses that have seen the same images."""

    prompt: str
    urls: list[str]
    tokens: Tokens  # with a placeholder for each image


def image_examples(
    chat: Chat, turns: Turns, labeller: Labeller, vision: Vision | None
) -> Iterator[ExampleTokens]:
    """Yield the examples of a conversation. A new one starts after each message with images."""
    for text, urls, (ids, is_label) in _groups(chat, turns, labeller):
        if not urls:
            yield ExampleTokens(ids, is_label)
            continue
        files = [read_image(url, Path()) for url in urls]
        prompt_ids, start = process_images(vision, text, files).tokens, is_label.argmax()
        digest = hashlib.sha256(b"".join(hashlib.sha256(each).digest() for each in files))
        yield ExampleTokens(
            np.concatenate([np.array(prompt_ids, np.int32), ids[start:]]),
            np.concatenate([np.zeros(len(prompt_ids), np.bool_), is_label[start:]]),
            ImagePrompt(text, urls, digest.hexdigest()),
        )


def _groups(chat: Chat, turns: Turns, labeller: Labeller) -> list[_Responses]:
    groups: list[_Responses] = []
    for position in chat.responses:
        turn = turns(chat, position)
        urls = [image["url"] for image in images_of(chat.messages[:position])]
        tokens = labeller.separate(turn.prompt, turn.response)
        if groups and groups[-1].urls == urls and _continues(tokens, earlier := groups[-1].tokens):
            tokens.is_label[: len(earlier.ids)] |= earlier.is_label
            groups[-1] = groups[-1]._replace(tokens=tokens)
        else:
            groups.append(_Responses(turn.prompt, urls, tokens))
    return groups


def _continues(later: Tokens, earlier: Tokens) -> bool:
    return np.array_equal(later.ids[: len(earlier.ids)], earlier.ids)


def file_stamps(prompts: Sequence[Sequence[Any]], vision: Vision | None) -> list[Any]:
    """Return values that change with the files of the images, or with the processor's settings."""
    if not prompts or vision is None:
        return []
    paths = {Path(url) for _, urls, _ in prompts for url in urls if is_path(url)}
    stamps = []
    for path in sorted({*paths, *Path(vision.name).glob("*processor_config.json")}):
        with suppress(OSError):
            status = path.stat()
            stamps.append([str(path), status.st_size, status.st_mtime_ns])
    return stamps
