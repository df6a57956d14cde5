"""Finds image files, decodes them as a viewer would, and converts them to a model's mode."""

from __future__ import annotations

import base64
import io
import math
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.installed import require_package
from coterie.data.samples.pixel_range import to_bytes
from coterie.errors import JobError, quoted
from coterie.runs.log.event_text import join_some

RawImage = Path | str | bytes | NDArray[Any]

DEEP_MODES = ("I", "I;16", "I;16L", "I;16B", "I;16N", "F")  # grey, with more than 8 bits a pixel
COMMON_MODES = ("RGB", "L", "RGBA")
COMMON_FORMATS = ("PNG", "JPEG", "WEBP", "GIF", "BMP", "TIFF")
PREVIEW_PIXELS = (128, 128)  # the least width and height
HUGE_PIXELS = 1 << 25  # One such image takes 128 MiB.
STRIP_PIXELS = 1 << 22
_huge_image = threading.Lock()

IMAGES = (".png", ".jpg", ".jpeg", ".jfif", ".bmp", ".gif", ".tif", ".tiff", ".webp")
UNREAD_IMAGES = (
    *(".heic", ".heif", ".avif", ".jxl", ".jp2", ".jpe", ".ppm", ".pgm", ".pbm", ".tga", ".exr"),
    *(".dcm", ".dng", ".cr2", ".cr3", ".nef", ".arw"),
)
LABEL_TABLES = (".csv", ".tsv", ".parquet", ".xlsx", ".jsonl")
_SYSTEM_NAMES = {"__macosx", "thumbs.db", "desktop.ini", "@eadir", "$recycle.bin", "icon\r"}


def read_image_file(path: Path | str) -> bytes:
    """Return the content of an image file, or raise JobError."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read()
    except OSError as error:
        raise JobError(f"The file cannot be read: {error.strerror}. Check it.") from None


def decode_image(
    raw: RawImage, is_preview: bool = False, reduce: Callable[[Any], Any] = lambda image: image
) -> Any:
    """Return an upright PIL image from a file, its bytes, their base64 text, or pixels.

    The preview of a JPEG file is smaller, and much faster to decode. With `reduce`, its result for
    the image is returned instead, and all threads together hold only one huge image.
    """
    require_package("PIL", "an image")
    from PIL import Image, ImageOps

    if isinstance(raw, np.ndarray):
        return reduce(Image.fromarray(raw))
    if isinstance(raw, Path):
        raw = read_image_file(raw)
    with _decoding():
        data = base64.b64decode(raw, validate=True) if isinstance(raw, str) else bytes(raw)
        image = Image.open(io.BytesIO(data))
        if is_preview:
            image.draft(None, PREVIEW_PIXELS)
    with _huge_image if math.prod(image.size) > HUGE_PIXELS else nullcontext():
        with _decoding():
            image.load()
            ImageOps.exif_transpose(image, in_place=True)
        return reduce(image)


@contextmanager
def _decoding() -> Iterator[None]:
    from PIL import Image, UnidentifiedImageError

    try:
        yield
    except Image.DecompressionBombError as error:
        raise JobError(f"The image is too large. Scale it down. {error}") from None
    except MemoryError:
        raise JobError("The image does not fit into memory. Scale it down.") from None
    except (OSError, SyntaxError, ValueError) as error:
        reason = "unknown format" if isinstance(error, UnidentifiedImageError) else error
        raise JobError(
            f"The data cannot be decoded as an image ({reason}). Use an intact PNG or JPEG file."
        ) from error


def resize_converted(image: Any, size: tuple[int, int], convert: Callable[[Any], Any]) -> Any:
    """Return `convert(image)` at a width and height, without converting a large image at once.

    Pillow resizes the rows first, so narrowing one strip after another gives the same pixels.
    """
    from PIL import Image

    bicubic = Image.Resampling.BICUBIC
    num_rows = max(1, STRIP_PIXELS // image.width)
    if image.height <= num_rows:
        return convert(image).resize(size, bicubic)
    strips = []
    for top in range(0, image.height, num_rows):
        strip = convert(image.crop((0, top, image.width, min(top + num_rows, image.height))))
        strips.append(np.asarray(strip.resize((size[0], strip.height), bicubic)))
    return Image.fromarray(np.concatenate(strips)).resize(size, bicubic)


def count_pixels(data: bytes) -> int:
    """Return the size of an image in one of the common formats, without decoding it."""
    require_package("PIL", "an image")
    from PIL import Image

    try:
        with warnings.catch_warnings(action="ignore", category=Image.DecompressionBombWarning):
            return math.prod(Image.open(io.BytesIO(data), formats=COMMON_FORMATS).size)
    except Image.DecompressionBombError as error:
        raise JobError(f"The image is too large. Scale it down. {error}") from None
    except OSError, SyntaxError, ValueError:
        raise JobError(
            f"The data is not an image in one of the formats {', '.join(COMMON_FORMATS)}. Convert "
            "it to PNG or JPEG."
        ) from None


def _in_plain_mode(image: Any) -> Any:
    """Convert palette, CMYK and other uncommon modes to greyscale or RGB."""
    if image.mode in COMMON_MODES:
        return image
    return convert_image(image, "L" if image.mode in ("1", "LA") else "RGB")


def on_white(image: Any, pixel_range: Sequence[float] | None = None) -> Any:
    """Return a greyscale or RGB image, with white where the given one is transparent.

    >>> from PIL import Image
    >>> on_white(Image.new("RGBA", (1, 1), (0, 0, 0, 0))).getpixel((0, 0))
    (255, 255, 255)
    """
    from PIL import Image

    if image.mode in DEEP_MODES:
        return to_bytes(image, pixel_range) if pixel_range else convert_image(image, "L")
    if not image.has_transparency_data:
        return image if image.mode == "L" else convert_image(image, "RGB")
    white = Image.new("RGBA", image.size, "white")
    return Image.alpha_composite(white, image.convert("RGBA")).convert("RGB")


def convert_image(image: Any, mode: str) -> Any:
    """Convert an image to a PIL mode, or raise `JobError` if that would change its meaning.

    >>> from PIL import Image
    >>> convert_image(Image.new("I;16", (1, 1), 0x8000), "RGB").getpixel((0, 0))
    (128, 128, 128)
    """
    from PIL import Image

    if image.mode == mode:
        return image
    is_deep = image.mode in DEEP_MODES
    if is_deep and mode in ("I", "F"):
        return Image.fromarray(np.asarray(image).astype(np.int32 if mode == "I" else np.float32))
    if image.mode.startswith("I;16"):  # Pillow would clip every level above 255 to white.
        pixels = np.asarray(image).astype(np.uint16)
        if mode in DEEP_MODES:
            return Image.fromarray(pixels)
        image = Image.fromarray((pixels >> 8).astype(np.uint8))
        is_deep = False
    if is_deep or mode == "P" or (mode in DEEP_MODES and mode != "F"):
        raise JobError(
            f"The model expects images in mode {mode}, and the pixel values of an image in mode "
            f"{image.mode} have no defined meaning there. Save the image in mode {mode}."
        )
    if image.mode == "P":
        image = image.convert("RGBA")
    try:
        return image if image.mode == mode else image.convert(mode)
    except ValueError as error:
        raise JobError(
            f"An image in mode {image.mode} cannot be converted to {mode}: {quoted(error)}. Save "
            f"the image in mode {mode}."
        ) from error


@dataclass(frozen=True)
class ImageTransform:
    """Calls a transform with images in the mode that it was written for."""

    transform: Callable[[Any], Any]
    modes: Sequence[str] = ()  # the modes that the transform is known to receive
    shape: Sequence[int] = ()  # the model's input shape, which decides if `modes` does not

    def __call__(self, image: Any) -> Any:
        if image.mode in self.modes:
            return self.transform(image)
        if len(self.modes) == 1:
            return self.transform(convert_image(image, self.modes[0]))
        if image.mode in DEEP_MODES:
            raise JobError(
                f"The image has more than 8 bits per pixel (mode {image.mode}), and it is not "
                "known whether the transform expects that. Set the mode that it expects, as "
                f"--use image_mode=RGB or --use 'image_mode={image.mode}'."
            )
        return self._in_fitting_mode(_in_plain_mode(image))

    def _in_fitting_mode(self, image: Any) -> Any:
        """Try the common modes, and prefer a result that has the model's input shape."""
        samples = []
        errors = []
        for mode in dict.fromkeys((image.mode, *COMMON_MODES)):
            try:
                samples.append(self.transform(convert_image(image, mode)))
            except Exception as error:  # The user's transform may raise anything.
                errors.append(error)
                continue
            if _has_shape(samples[-1], self.shape):
                return samples[-1]
        if not samples:
            raise errors[0]
        return samples[0]


def _has_shape(sample: Any, wanted: Sequence[int]) -> bool:
    shape = tuple(getattr(sample, "shape", ()))
    if len(shape) == len(wanted):
        return all(size in (-1, found) for size, found in zip(wanted, shape, strict=True))
    return -1 not in wanted and math.prod(shape) == math.prod(wanted)  # The model flattens it.


def list_images(
    folder: Path, suffixes: Sequence[str] = IMAGES, kind: str = "image"
) -> tuple[list[Path], list[str]]:
    """Return the images below a folder, sorted by path, and a warning about other files.

    Hidden files and those that operating systems and archivers add are skipped silently.
    """
    try:
        # Windows compares paths without case, which would give its agents another order.
        entries = sorted(visible_files(folder), key=lambda path: path.parts)
    except OSError as error:
        raise JobError(f"Cannot read the folder {folder}: {quoted(error)}. Check it.") from None
    is_image = {path: path.suffix.lower() in suffixes for path in entries}
    images = [path for path in entries if is_image[path]]
    others = [str(path.relative_to(folder)) for path in entries if not is_image[path]]
    if not images:
        found = f", only {join_some(others, ', ')}" if others else ""
        raise JobError(
            f"The folder {folder} has no {'images' if kind == 'image' else kind}{found}. Name a "
            f"folder that holds files ending in {', '.join(suffixes)}."
        )
    note = f"Skipped because only {kind} files are read: {join_some(others, ', ')}."
    return images, [note] if others else []


def note_stacks(names: Sequence[str]) -> list[str]:
    """Return a warning about files with several images, of which Pillow shows the first."""
    note = f"Only the first of several images is read from {join_some(names, ', ')}."
    return [note] if names else []


def refuse_unread_images(folder: Path) -> None:
    """Raise JobError for images in another format, unless each has a converted copy beside it."""
    try:
        paths = sorted(visible_files(folder))
    except OSError:  # `list_images` reports it.
        return
    converted = {path.with_suffix("") for path in paths if path.suffix.lower() in IMAGES}
    unread = [
        str(path.relative_to(folder))
        for path in paths
        if path.suffix.lower() in UNREAD_IMAGES and path.with_suffix("") not in converted
    ]
    if unread:
        raise JobError(
            f"{folder} has images in a format that is not supported: {join_some(unread, ', ')}. "
            "Convert them to PNG or JPEG, or move them out of the folder."
        )


def _is_hidden(path: Path) -> bool:
    return path.name.startswith(".") or path.name.lower() in _SYSTEM_NAMES


def visible_files(folder: Path, parents: frozenset[Path] = frozenset()) -> Iterator[Path]:
    """Yield the files below a folder, without hidden and system files."""
    if (real := folder.resolve()) in parents:  # a link that leads back up
        return
    for path in folder.iterdir():
        if _is_hidden(path):
            continue
        if path.is_dir():
            yield from visible_files(path, parents | {real})
        else:
            yield path
