"""Compresses the image in an encoded sample without loss, for its way over the network.

Each byte is replaced by its difference from the row above and from the previous channel. The
differences are small, so their high bits are mostly zero. The bits are then sorted by significance,
and words of zeros are left out. zlib's output is a tenth smaller, but takes five times the CPU
time, which is longer than a link of 1 Gbit/s needs for the raw pixels.

Legend of shape suffixes: C channels, H height, W width, N bytes of an image, P words of bits.
"""

from __future__ import annotations

import math
import struct

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError
from coterie.tasks.sharing.codec import find_image

MIN_IMAGE_BYTES = 8192  # Smaller images take longer to pack than to send.
MAX_FRACTION = 0.9  # A sample that shrinks less, such as noise, is not worth unpacking.
NUM_BITS = 8
WORD = np.dtype("<u2")
GROUP_BYTES = NUM_BITS * WORD.itemsize  # of an image, whose bits fill one word of each significance
HEADER = struct.Struct("<5Q")  # the bytes before and after the image, and its shape


def pack(sample: bytes) -> bytes | None:
    """Return the compact form of an encoded sample, or None if it has none.

    >>> from coterie.tasks.sharing.codec import encode
    >>> sample = encode((np.zeros((3, 64, 64), np.uint8), "label"))
    >>> len(sample), len(pack(sample)), unpack(pack(sample)) == sample
    (12352, 872, True)
    """
    if len(sample) < MIN_IMAGE_BYTES or (found := find_image(sample)) is None:
        return None
    start, shape = found
    stop = start + math.prod(shape)
    if stop - start < MIN_IMAGE_BYTES:
        return None
    pixels_CHW = np.frombuffer(sample, np.uint8, stop - start, start).reshape(shape)
    codes_N = _predict(pixels_CHW)
    codes_N = np.concatenate([codes_N, np.zeros(-len(codes_N) % GROUP_BYTES, np.uint8)])
    planes = [np.packbits(codes_N & (1 << bit)) for bit in range(NUM_BITS)]
    words_P = np.concatenate(planes).view(WORD)
    is_set_P = words_P != 0
    header = HEADER.pack(start, len(sample) - stop, *shape)
    body = np.packbits(is_set_P).data, np.compress(is_set_P, words_P).data
    packed = b"".join([header, sample[:start], sample[stop:], *body])
    return packed if len(packed) < MAX_FRACTION * len(sample) else None


def unpack(packed: bytes | memoryview) -> bytes:
    """Restore a sample, or raise JobError. It has at most 16 times the size of its compact form."""
    try:
        return _unpack(memoryview(packed))
    except ValueError, struct.error:
        raise JobError(
            "A received image is invalid. Install the same Coterie on every machine."
        ) from None


def _unpack(packed: memoryview) -> bytes:
    before_bytes, after_bytes, *shape = HEADER.unpack_from(packed)
    around = packed[HEADER.size : HEADER.size + before_bytes + after_bytes]
    body = packed[HEADER.size + before_bytes + after_bytes :]
    image_bytes = math.prod(shape)
    mask_bytes = -(-image_bytes // GROUP_BYTES)
    if not 0 < mask_bytes <= len(body):
        raise ValueError("The shape does not fit the data.")
    is_set_P = np.unpackbits(np.frombuffer(body[:mask_bytes], np.uint8)).view(bool)
    positions = np.flatnonzero(is_set_P)
    words_P = np.zeros(len(is_set_P), WORD)
    aligned = bytes(body[mask_bytes:])  # NumPy is five times as slow on words at odd addresses.
    words_P[positions] = np.frombuffer(aligned, WORD).reshape(positions.shape)
    codes_N = np.zeros(image_bytes, np.uint8)
    for plane in words_P.view(np.uint8).reshape(NUM_BITS, -1)[::-1]:
        codes_N += codes_N
        codes_N |= np.unpackbits(plane, count=image_bytes)
    pixels_CHW = _restore(codes_N.reshape(shape))
    return b"".join([around[:before_bytes], pixels_CHW.data, around[before_bytes:]])


def _predict(pixels_CHW: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return the differences 0, -1, 1, -2 and so on as the codes 0, 1, 2, 3 and so on."""
    vertical_CHW = pixels_CHW.copy()
    vertical_CHW[:, 1:] -= pixels_CHW[:, :-1]
    differences_CHW = vertical_CHW.copy()
    differences_CHW[1:] -= vertical_CHW[:-1]
    signed_N = differences_CHW.reshape(-1).view(np.int8)
    return ((signed_N + signed_N) ^ (signed_N >> 7)).view(np.uint8)


def _restore(codes_CHW: NDArray[np.uint8]) -> NDArray[np.uint8]:
    sums_CHW = ((codes_CHW >> 1) ^ -(codes_CHW & 1)).view(np.uint8)
    for view in (sums_CHW, sums_CHW.swapaxes(0, 1)):
        # This is `cumsum` along the first axis, which takes much longer on bytes.
        for power in range((len(view) - 1).bit_length()):
            view[1 << power :] += view[: -(1 << power)].copy(order="K")
    return sums_CHW
