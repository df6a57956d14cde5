"""Decodes job files and data files, which may be in Unicode or in a legacy encoding.

Only `detect_encoding` guesses. A command calls it, reports the result and stores it in the job, so
that every later reader decodes the file in the same way.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable, Collection

from coterie.config.legacy_encodings import (
    MULTI_BYTE,
    decoded,
    describe,
    has_utf8,
    likely_encodings,
    sample_fields,
)
from coterie.config.legacy_encodings import WINDOWS as WINDOWS
from coterie.errors import JobError

CHUNK_BYTES = 1 << 20
MAX_CANDIDATES = 4
CONTEXT_BYTES = 30
SAVE_AS_UTF8 = "Save the file as UTF-8."
NAME_ENCODING = (
    "Name its encoding with --encoding, or with the key `encoding` beside `train`, or save the "
    "file as UTF-8."
)
_BOMS = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def decode_text(content: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, UTF-16 or UTF-32, and raise UnicodeDecodeError for any other encoding.

    >>> [decode_text("a: 1".encode(name)) for name in ("utf-8", "utf-16", "utf-16-be", "utf-32")]
    ['a: 1', 'a: 1', 'a: 1', 'a: 1']
    """
    return content.decode(wide_encoding(content) or "utf-8-sig", errors)


def wide_encoding(content: bytes) -> str:
    """Return the form of UTF-16 or UTF-32 that a file has, or "" if it has neither."""
    if content.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    if b"\0" in content:  # in UTF-16 without a BOM, every other byte of ASCII text is zero
        even = content[::2].count(0)
        odd = content[1::2].count(0)
        if abs(odd - even) > len(content) / 8:
            return "utf-16-le" if odd > even else "utf-16-be"
    return ""


def _is_unicode(content: bytes) -> bool:
    """Check for a mark of Unicode or for valid UTF-8, without holding the text of a large file."""
    if content.isascii() or content.startswith(_BOMS) or b"\0" in content:
        return True
    chunks = (content[n : n + CHUNK_BYTES] for n in range(0, len(content), CHUNK_BYTES))
    try:
        for _ in codecs.iterdecode(chunks, "utf-8"):
            pass
    except UnicodeDecodeError:
        return False
    return True


def detect_encoding(content: bytes, words: Collection[str] = (), usual: str = "") -> str:
    """Return the encoding of a file, or "" if it is in Unicode or can be read in several ways.

    `words` are cells that the file should have, and `usual` is the encoding of related files.
    """
    if _is_unicode(content):
        return usual if _overrules_unicode(content, usual) else ""
    found = likely_encodings(sample_fields(content), words, usual)
    return found[0] if len(found) == 1 and decoded(content, found[0]) else ""


def as_unicode(content: bytes, encoding: str) -> bytes:
    """Convert a file from an encoding to UTF-8, unless the file is in Unicode already.

    >>> [as_unicode("城市".encode(name), "gb18030").decode() for name in ("gbk", "utf-8")]
    ['城市', '城市']
    """
    if not encoding:
        return content
    if _is_unicode(content):
        if not _overrules_unicode(content, encoding):
            return content
    elif has_utf8(sample_fields(content)):
        return content  # `parse_text` names the line that differs from the others.
    try:
        return content.decode(encoding).encode()
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise JobError(
            f"Line {line} is not valid in {describe(encoding)}. Correct the line, or name another "
            "encoding with --encoding or with the key `encoding` beside `train`."
        ) from None


def _overrules_unicode(content: bytes, encoding: str) -> bool:
    """Check whether a file has this encoding although it passes for UTF-8, as 元 in GBK does."""
    if content.startswith(_BOMS):
        return False
    if b"\0" in content:
        return encoding.startswith(("utf-16", "utf-32"))
    if encoding.startswith("iso2022"):
        return b"\x1b" in content
    # In UTF-8, these languages need three bytes for a character, and accents start with C2 or C3.
    if encoding not in MULTI_BYTE or re.search(rb"[\xe0-\xff]", content):
        return False
    return bool(re.search(rb"[\xc4-\xdf]", content) and decoded(content, encoding))


def parse_legacy_text[T](content: bytes, parse: Callable[[str], T]) -> T:
    """Parse a file that may also be in the Windows encoding, in which Excel saves CSV.

    A wrong guess must not change the result, so `parse` may accept only numbers and known names.

    >>> parse_legacy_text("Größe".encode(WINDOWS), ["Alter", "Größe"].index)
    1
    """
    if (text := _decode_unicode(content, "a text file")) is not None:
        return parse(text)
    try:
        return parse(content.removeprefix(codecs.BOM_UTF8).decode(WINDOWS, errors="replace"))
    except JobError as error:
        if str(error).isascii():
            raise
        raise JobError(
            f"{error} The file is not in UTF-8. If letters look wrong here, save it as UTF-8."
        ) from None


def _decode_unicode(content: bytes, name: str) -> str | None:
    """Return the text, or None for a legacy encoding. Raise JobError for binary data."""
    try:
        text = decode_text(content).removesuffix("\x1a")  # the end-of-file mark of DOS tools
    except UnicodeDecodeError:
        text = None
    if b"\0" in content and (text is None or "\0" in text):
        line = content.partition(b"\0")[0].count(b"\n") + 1
        raise JobError(
            f"Cannot read {name}: it contains binary data (a NUL byte in line {line}). Check the "
            "path, or save the file as plain text."
        )
    return text


def parse_text[T](
    content: bytes, name: str, parse: Callable[[str], T], remedy: str = SAVE_AS_UTF8
) -> T:
    """Parse a file in any encoding, but raise JobError if the result depends on the encoding.

    Accented letters in comments, for example, do not affect the result.

    >>> parse_text("# café".encode(WINDOWS), "a job file", lambda text: text.split("#")[0])
    ''
    """
    if (text := _decode_unicode(content, name)) is not None:
        return parse(text)
    either, other = (_outcome(parse, _replace_others(content, letter)) for letter in "xy")
    if either == other:
        return parse(_replace_others(content, "x"))
    lines = content.split(b"\n")
    others = [n for n, line in enumerate(lines) if not _is_unicode(line)] or [0]
    in_values = [n for n in others if not lines[n].partition(b"#")[0].isascii()]
    number = (in_values or others)[0]
    problem = f"Cannot read {name}: line {number + 1} is not in UTF-8"
    line = lines[number].strip()
    num_ascii = len(line) - len(line.lstrip(bytes(range(128))))
    line = line[max(0, num_ascii - CONTEXT_BYTES) :]  # The readings differ only after this part.
    if not (encodings := likely_encodings(sample_fields(content))[:MAX_CANDIDATES]):
        raise JobError(
            f"{problem}: {line.decode(errors='replace')!r:.60}. The file may be damaged or mix "
            "encodings. Correct the line, and save the file as UTF-8."
        )
    readings = (f"{describe(each)}: {line.decode(each, 'replace')!r:.60}" for each in encodings)
    raise JobError(f"{problem}, but probably in {', or in '.join(readings)}. {remedy}")


def _outcome[T](parse: Callable[[str], T], text: str) -> T | str:
    """Return the result of parsing, or the message of its error."""
    try:
        return parse(text)
    except JobError as error:
        return str(error)


def _replace_others(content: bytes, letter: str) -> str:
    """Decode ASCII, and put `letter` in place of every other byte."""
    return content.translate(bytes(range(128)) + 128 * letter.encode()).decode()
