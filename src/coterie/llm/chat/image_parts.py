"""Images in messages, and where their bytes come from.

A checked message keeps its text in `content`, so that code for texts needs no special case. Its
field `images` lists the URL of each image, and the offset in the text at which the image stands.
"""

from __future__ import annotations

import base64
import io
import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from coterie.data.samples.images import on_white
from coterie.errors import JobError

IMAGES = "images"
IMAGE_PART = {"type": "image"}  # as a chat template gets it
PART_TYPES = ("image_url", "image", "input_image")
SOURCE_KEYS = ("image_url", "image", "url", "path")  # of OpenAI's APIs and of transformers
MAX_FILE_BYTES = 100_000_000
_DATA_URL = re.compile(r"data:[^,]{0,200};base64,", re.IGNORECASE)
_ADDRESS = re.compile(r"[a-z][a-z0-9+.-]+://", re.IGNORECASE)


class _Images(list[dict[str, Any]]):
    """Marks the list that `joined_parts` has made, which no file or request can imitate."""


def is_image_part(part: object) -> bool:
    """Check whether a part of a message's content stands for an image."""
    return isinstance(part, Mapping) and part.get("type") in PART_TYPES


def url_of(value: object) -> str | None:
    """Return the data URL or the path of an image, or None for a placeholder without one.

    >>> url_of({"type": "image_url", "image_url": {"url": "a.png"}}), url_of({"bytes": b"PNG"})
    ('a.png', 'data:image/*;base64,UE5H')
    """
    if isinstance(value, Mapping):
        keys = (key for key in ("bytes", *SOURCE_KEYS) if value.get(key))
        return url_of(value.get(next(keys, "")))
    if isinstance(value, bytes):
        return data_url(value)
    if isinstance(value, getattr(sys.modules.get("PIL.Image"), "Image", ())):
        return data_url(_as_png(value))
    if value is None or isinstance(value, str | Path):
        return str(value) if value else None
    raise JobError(f"An image is given as {value!r:.40}. Give its path or a data URL.")


def _as_png(image: Any) -> bytes:
    from PIL import ImageOps

    on_white(ImageOps.exif_transpose(image)).save(file := io.BytesIO(), "PNG", compress_level=1)
    return file.getvalue()


def data_url(data: bytes) -> str:
    """Return the bytes of an image file as a data URL."""
    return f"data:image/*;base64,{base64.b64encode(data).decode()}"


def joined_parts(parts: Iterable[str | Mapping[str, Any]]) -> dict[str, Any]:
    """Return the fields `content` and `images` of a message that consists of texts and images.

    >>> joined_parts(["Is", {"type": "image", "image": "a.png"}, "a cat?", "Be brief."])
    {'content': 'Isa cat?\\nBe brief.', 'images': [{'url': 'a.png', 'offset': 2}]}
    """
    pieces: list[str] = []
    images = _Images()
    length = 0
    follows_text = False
    for part in parts:
        if isinstance(part, str):
            pieces.append(f"\n{part}" if follows_text else part)
            length += len(pieces[-1])
        else:
            images.append({"url": url_of(part), "offset": length})
        follows_text = isinstance(part, str)
    return {"content": "".join(pieces), **({IMAGES: images} if images else {})}


def content_parts(message: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the content of a checked message in the form that chat templates expect for images.

    >>> content_parts(joined_parts([{"type": "image", "image": "a.png"}, "A cat?"]))
    [{'type': 'image'}, {'type': 'text', 'text': 'A cat?'}]
    """
    parts = []
    text = message["content"]
    start = 0
    for image in images_of([message]):
        parts += [{"type": "text", "text": text[start : image["offset"]]}, {**IMAGE_PART}]
        start = image["offset"]
    parts.append({"type": "text", "text": text[start:]})
    return [part for part in parts if part.get("text") != ""]


def with_urls(message: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a checked message in a form that JSON can hold, with its images as parts again."""
    if not (images := images_of([message])):
        return message
    urls = (image["url"] for image in images)
    parts = [p | {"url": next(urls)} if p == IMAGE_PART else p for p in content_parts(message)]
    return {**{k: v for k, v in message.items() if k != IMAGES}, "content": parts}


def images_of(messages: Sequence[Mapping[str, Any]]) -> list[Any]:
    """Return the images of checked messages in order. A field of the user's own is not one."""
    return [each for m in messages if isinstance(m.get(IMAGES), _Images) for each in m[IMAGES]]


def is_path(url: str) -> bool:
    """Check that an image is given neither as a data URL nor as an address."""
    return not (_DATA_URL.match(url) or _ADDRESS.match(url))


def read_image(url: object, folder: Path | None = None) -> bytes:
    """Return the bytes of a data URL. A path is read only if `folder` says where it starts."""
    if not isinstance(url, str):
        raise JobError("An image has neither a path nor a data URL. Add one.")
    if start := _DATA_URL.match(url):
        try:
            return base64.b64decode("".join(url[start.end() :].split()), validate=True)
        except ValueError:
            raise JobError("The data URL of an image is not valid base64. Correct it.") from None
    if folder is None:
        raise JobError(
            f"The image {url!r:.80} is not a data URL, and addresses and paths are never opened. "
            "Send the image as data:image/png;base64,..."
        )
    if _ADDRESS.match(url):
        raise JobError(f"The image {url!r:.80} is an address. Download it, and give its path.")
    try:
        path = image_path(url, folder)
        if not path.is_file():
            raise JobError(f"The image {path!s:.200} does not exist. Correct its path.")
        if path.stat().st_size > MAX_FILE_BYTES:
            raise JobError(f"The image {path} is larger than 100 MB. Scale it down.")
        return path.read_bytes()
    except JobError:  # It is also a ValueError.
        raise
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise JobError(f"The image {url!r:.80} cannot be read ({reason}). Check it.") from None


def image_path(url: str, folder: Path) -> Path:
    """Return the file that a path names, which may have been written on Windows."""
    path = folder / os.path.expanduser(url)
    return path if "\\" not in url or os.path.exists(path) else folder / url.replace("\\", "/")
