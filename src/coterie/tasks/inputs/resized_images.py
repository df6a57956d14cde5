"""Image files as bytes at a model's size, each of which is decoded and resized only once.

Legend of shape suffixes: C channels, H height, W width, S all images.
"""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coterie.config.images_spec import ImagesSpec
from coterie.config.installed import require_package
from coterie.data.samples.image_cache import (
    BLOCK_BYTES,
    LIMIT_VARIABLE,
    ImageCache,
    image_cache_limit_bytes,
)
from coterie.data.samples.image_folder import LabelledImage
from coterie.data.samples.images import (
    convert_image,
    decode_image,
    on_white,
    read_image_file,
    resize_converted,
)
from coterie.errors import JobError

MAX_MEMORY_BYTES = 64 << 20  # A dataset of at most this size also stays in memory.
DIGEST_BYTES = 16
RESIZE_VERSION = 1  # Increase it when `resize_image` or `decode_image` gives other pixels.


def resize_image(image: Any, spec: ImagesSpec) -> Tensor:
    """Return the bytes of the whole image at the model's size. A crop could lose the subject."""
    channels, height, width = spec.shape

    def convert(part: Any) -> Any:
        return convert_image(on_white(part, spec.pixel_range), "L" if channels == 1 else "RGB")

    image = resize_converted(image, (width, height), convert)
    # Unlike torch, NumPy starts no threads of its own within a worker.
    return torch.from_numpy(np.atleast_3d(np.asarray(image)).transpose(2, 0, 1).copy())


class ResizedImages:
    """A dataset of uint8 tensors, which reads from memory, the cache on disk or the image file."""

    reads_in_threads = True

    def __init__(self, images: Sequence[LabelledImage], spec: ImagesSpec) -> None:
        require_package("PIL", "an image")
        import PIL

        self._paths = [os.fspath(image.path) for image in images]
        self._spec = spec
        channels, height, width = self._shape = spec.shape
        image_bytes = math.prod(self._shape)
        levels = "".join(f"_{each!r}" for each in spec.pixel_range or ())
        self._cache = ImageCache(
            f"images-{height}x{width}",
            f"{channels}x{height}x{width}-{RESIZE_VERSION}-{PIL.__version__}{levels}",
            image_bytes,
            image_cache_limit_bytes(),
        )
        self._digests: list[bytes | None] = [None] * len(images)  # of the files that are cached
        self._fits_memory = len(images) * image_bytes <= MAX_MEMORY_BYTES
        self._pixels_SCHW = np.empty((len(images) * self._fits_memory, *self._shape), np.uint8)
        self._is_in_memory = [False] * len(images)
        self._has_new = False  # whether an image had to be decoded
        self._has_uncached = False  # whether the cache had no room for one

    @property
    def compared_values(self) -> dict[str, object]:
        """What the samples are made from. The other attributes are caches."""
        return {"files": self._paths}

    @property
    def starvation_remedy(self) -> str:
        """What to tell a user whose device waits for these images."""
        if self._has_uncached and not self._fits_memory:
            return (
                "The cache has no room for all prepared images, so some are decoded in every "
                f"epoch. Raise {LIMIT_VARIABLE}, free some disk space, or add CPU cores."
            )
        if self._has_new:
            return (
                "Each image is decoded once, so later epochs and runs will wait less. More CPU "
                "cores would shorten the first epoch."
            )
        return (
            "The prepared images arrive too slowly. Add CPU cores, or set HF_ASSETS_CACHE to a "
            "folder on a faster disk."
        )

    def __len__(self) -> int:
        return len(self._paths)

    def __getitem__(self, index: int) -> Tensor:
        if self._is_in_memory[index]:
            return torch.from_numpy(self._pixels_SCHW[index])
        pixels = None
        if (digest := self._digests[index]) is not None:
            pixels = self._cache.read(digest, is_checked=True)
        if pixels is None:
            try:
                pixels = self._from_file(index)
            except JobError as error:
                raise JobError(f"{self._paths[index]}: {error}") from None
        pixels_CHW = np.frombuffer(pixels, np.uint8).reshape(self._shape)
        if self._fits_memory:
            self._pixels_SCHW[index] = pixels_CHW
            self._is_in_memory[index] = True
        return torch.from_numpy(pixels_CHW)

    def _from_file(self, index: int) -> bytearray:
        content = read_image_file(self._paths[index])
        if self._fits_memory and len(content) < BLOCK_BYTES:  # Decoding it costs less than a file.
            return self._decode(content)
        digest = hashlib.blake2b(content, digest_size=DIGEST_BYTES).digest()
        pixels = self._cache.read(digest)
        is_cached = pixels is not None
        if pixels is None:
            pixels = self._decode(content)
            is_cached = self._cache.write(digest, pixels)
        self._digests[index] = digest if is_cached else None
        if not is_cached:
            self._has_uncached = True
        return pixels

    def _decode(self, content: bytes) -> bytearray:
        self._has_new = True
        return bytearray(
            decode_image(content, reduce=partial(resize_image, spec=self._spec)).numpy().data
        )
