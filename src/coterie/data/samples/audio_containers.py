"""Reads what FFmpeg's libraries do not report about the structure of an audio file.

FFmpeg shortens the duration of these formats to what the file holds, or stops where the header
says that the sound ends.
"""

from __future__ import annotations

import itertools
import re
import struct
import zlib
from collections.abc import Iterator
from contextlib import suppress

from coterie.errors import JobError

COPY_AGAIN = "Copy the file again if it was cut off."
INCOMPLETE = f"The file is incomplete, so sound may be missing. {COPY_AGAIN}"
# A program that writes to a pipe cannot go back to its header, and leaves a size such as these.
UNKNOWN_SIZES = (range(1), range(0x7FFF0000, 0x80000100), range(0xFFFF0000, 1 << 32))
ASF_HEADER = bytes.fromhex("3026b275")
ASF_FILE_PROPERTIES = bytes.fromhex("a1dcab8c47a9cf118ee400c00c205365")
OGG_PAGE = b"OggS\0"
OGG_FIRST_PAGE = re.compile(rb"OggS\x00\x02\x00{8}.{4}\x00{4}.{5}", re.DOTALL)
OGG_LAST_PAGE_FLAG = 4
OGG_HEADER_BYTES = 27
REVERSED_BITS = bytes(int(f"{each:08b}"[::-1], 2) for each in range(256))
FLAC_HEADER = re.compile(rb"fLaC[\x00\x80]\x00\x00\x22")
ID3_HEADER = re.compile(rb"ID3[\x02-\x04]\x00(.)([\x00-\x7f]{4})", re.DOTALL)
ID3_FOOTER_FLAG = 0x10
ID3_V1_BYTES = 128
APE_HEADER_BYTES = 32
AFTER_TAG = (b"\xff", b"fLaC", b"ID3", b"TAG", b"APETAGEX")
MPEG_PACK = b"\0\0\1\xba"
MPEG_END = b"\0\0\1\xb9"
MPEG_START_CODE = re.compile(rb"\x00*(\x00\x00\x01[\xb9-\xff])")  # Video CDs pad with zeros.
# The possible sizes of a transport stream's packets, and the position of their sync byte.
TS_PACKETS = ((188, 0), (192, 4), (204, 0))
# The first frame of an MP3 file may state the number of its frames and bytes.
MP3_SIZE = re.compile(rb"\xff.{12,37}(?:Xing|Info)\0\0\0[\x03\x07\x0b\x0f].{4}(.{4})", re.DOTALL)
MAX_TAG_BYTES = 4096  # that may follow the sound without a header of their own
MAX_CHUNKS = 1000


def container_warning(content: bytes, is_transport_stream: bool = False) -> str:
    r"""Return a warning if the file's structure shows that sound is missing.

    Raise JobError if the file has sound that FFmpeg would leave out.

    >>> container_warning(b"RIFF\xf8\x00\x00\x00AVI ").partition(",")[0]
    'The file is incomplete'
    """
    with suppress(struct.error):
        if content.startswith(b"RIFF") and content[8:12] == b"WAVE":
            return _wav_warning(content)
        if content.startswith(OGG_PAGE):
            return _ogg_warning(content)
        if content.startswith(MPEG_PACK):
            return _mpeg_warning(content)
        if is_transport_stream:
            return _transport_warning(content)
        if _announced_bytes(content) > len(content) + 1:
            return INCOMPLETE
    return ""


def chained_parts(content: bytes) -> Iterator[bytes]:
    """Divide joined Ogg or FLAC files, since each has its own format and timestamps."""
    starts = [0]
    if first := FLAC_HEADER.match(content, skip_tags(content, 0)):
        starts += [each.start() for each in FLAC_HEADER.finditer(content, first.end())]
    end = 0
    for page in OGG_FIRST_PAGE.finditer(content) if content.startswith(OGG_PAGE) else ():
        if page.start() != end:  # The tracks of one recording begin with adjacent pages.
            starts.append(page.start())
        end = _ogg_page_end(content, page.start())
    return (content[low:high] for low, high in itertools.pairwise([*starts, len(content)]))


def skip_tags(content: bytes, start: int) -> int:
    """Return the position after the ID3 and APE tags at `start`, or `start` if there are none."""
    while True:
        if header := ID3_HEADER.match(content, start):
            size_bytes = sum(byte << 7 * n for n, byte in enumerate(reversed(header[2])))
            has_footer = bool(header[1][0] & ID3_FOOTER_FLAG)
            end = header.end() + size_bytes + len(header[0]) * has_footer
        elif content.startswith(b"APETAGEX", start):
            size_bytes = int.from_bytes(content[start + 12 : start + 16], "little")
            end = start + APE_HEADER_BYTES + size_bytes
        elif content.startswith(b"TAG", start):
            end = start + ID3_V1_BYTES
        else:
            return start
        # A damaged size must not hide the sound that follows.
        if end != len(content) and not content.startswith(AFTER_TAG, end):
            return start
        start = end


def is_cut_mp3(content: bytes, start: int) -> bool:
    """Check whether the MP3 file at `start` announces more bytes than remain."""
    header = MP3_SIZE.match(content, start)
    return header is not None and start + int.from_bytes(header[1]) > len(content) + MAX_TAG_BYTES


def ends_early(found_s: float, announced_s: float) -> str:
    """Return the warning for a recording that is shorter than its header says."""
    return (
        f"The recording ends after {found_s:.1f} of the {announced_s:.1f} s that its header "
        f"announces. {COPY_AGAIN}"
    )


def _wav_warning(content: bytes) -> str:
    bytes_per_s = 0
    for name, start, size in _riff_chunks(content, 12):
        if name == b"fmt ":
            (bytes_per_s,) = struct.unpack_from("<I", content, start + 8)
        if name != b"data" or not bytes_per_s or any(size in each for each in UNKNOWN_SIZES):
            continue
        if start + size > len(content):
            return ends_early((len(content) - start) / bytes_per_s, size / bytes_per_s)
        end = start + size + size % 2
        for other, other_start, other_size in _riff_chunks(content, end):
            is_named = all(32 <= each < 127 for each in other) and other != b"RIFF"
            if not is_named or other_start + other_size > len(content):
                break
            end = other_start + other_size
        rest = content[end:].rstrip(b"\0")
        if len(rest) > MAX_TAG_BYTES and not rest.startswith(b"ID3"):
            raise JobError(
                f"The header announces {size / bytes_per_s:.1f} s, but the file seems to hold "
                f"about {(len(content) - end) / bytes_per_s:.1f} s more. Repair it with "
                "`ffmpeg -ignore_length 1 -i FILE repaired.wav`."
            )
        break
    return ""


def _riff_chunks(content: bytes, start: int) -> Iterator[tuple[bytes, int, int]]:
    """Yield the name of each chunk, and the position and size of its content."""
    for _ in range(MAX_CHUNKS):
        if start + 8 > len(content):
            return
        name, size = struct.unpack_from("<4sI", content, start)
        yield name, start + 8, size
        start += 8 + size + size % 2


def _transport_warning(content: bytes) -> str:
    for size_bytes, sync in TS_PACKETS:
        if not len(content) % size_bytes and not content[sync::size_bytes].strip(b"G"):
            return ""
    return INCOMPLETE


def _mpeg_warning(content: bytes) -> str:
    """Check that each packet of a program stream ends where the next one begins."""
    end = 0
    while code := MPEG_START_CODE.match(content, end):
        end = code.end()
        fields = content[end : end + 10].ljust(10, b"\0")
        if code[1] == MPEG_PACK:
            is_mpeg_2 = fields[0] >> 6 == 1
            end += 10 + fields[9] % 8 if is_mpeg_2 else 8
        elif code[1] != MPEG_END:
            end += 2 + int.from_bytes(fields[:2])
    is_whole = end <= len(content) and not content[end:].strip(b"\0\xff")
    return "" if is_whole else INCOMPLETE


def _ogg_warning(content: bytes) -> str:
    """Check all pages, since timestamps do not show that the first or last ones were dropped."""
    start = 0
    is_last = False
    while start + OGG_HEADER_BYTES <= len(content):
        if is_last and content.find(OGG_PAGE, start) < 0:  # Some programs append a tag.
            break
        end = _ogg_page_end(content, start)
        if end > len(content) and content.startswith(OGG_PAGE, start):
            is_last = False
            break
        if not _has_right_checksum(content[start:end]):
            return "Damaged pages of the file are left out. Copy the file again."
        is_last = bool(content[start + len(OGG_PAGE)] & OGG_LAST_PAGE_FLAG)
        start = end
    return "" if is_last else INCOMPLETE


def _has_right_checksum(page: bytes) -> bool:
    """Check the CRC of an Ogg page, which is that of zlib with the bits in reverse order."""
    covered = (page[:22] + bytes(4) + page[26:]).translate(REVERSED_BITS)
    checksum = zlib.crc32(covered, 0xFFFFFFFF) ^ 0xFFFFFFFF
    return checksum.to_bytes(4, "big").translate(REVERSED_BITS) == page[22:26]


def _ogg_page_end(content: bytes, start: int) -> int:
    table = start + OGG_HEADER_BYTES
    num_segments = content[table - 1]
    return table + num_segments + sum(content[table : table + num_segments])


def _announced_bytes(content: bytes) -> int:
    """Return the size of an AVI, RF64, Wave64, CAF or ASF file according to its header, or 0."""
    size = 0
    if content.startswith(b"RIFF"):
        (size,) = struct.unpack_from("<I", content, 4)
        return 0 if any(size in each for each in UNKNOWN_SIZES) else size + 8
    if content.startswith(b"RF64"):
        size = struct.unpack_from("<q", content, 20)[0] + 8
    elif content.startswith(b"riff"):
        (size,) = struct.unpack_from("<q", content, 16)
    elif content.startswith(b"caff"):
        size = 8
        for _ in range(MAX_CHUNKS):
            if not 0 < size <= len(content) - 12:
                break
            (length,) = struct.unpack_from(">q", content, size + 4)
            size = size + 12 + length if length >= 0 else 0
    elif content.startswith(ASF_HEADER) and (start := content.find(ASF_FILE_PROPERTIES)) > 0:
        (size,) = struct.unpack_from("<q", content, start + 40)
    return size if size < 1 << 60 else 0
