"""Decoding of text files that are not in UTF-8, provided that their meaning is unambiguous."""

from __future__ import annotations

import codecs
from collections.abc import Callable
from typing import TypeVar

from coterie.errors import JobError

T = TypeVar("T")
WINDOWS = "cp1252"  # what editors on Windows call ANSI


def decode_text(content: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, UTF-16 or UTF-32, and raise UnicodeDecodeError for any other encoding.

    >>> [decode_text("a: 1".encode(name)) for name in ("utf-8", "utf-16", "utf-16-be", "utf-32")]
    ['a: 1', 'a: 1', 'a: 1', 'a: 1']
    """
    if content.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return content.decode("utf-32", errors)
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return content.decode("utf-16", errors)
    if b"\0" in content:  # in UTF-16 without a BOM, every other byte of ASCII text is zero
        even = content[::2].count(0)
        odd = content[1::2].count(0)
        if abs(odd - even) > len(content) / 8:
            return content.decode("utf-16-le" if odd > even else "utf-16-be", errors)
    return content.decode("utf-8-sig", errors)


def parse_legacy_text(content: bytes, parse: Callable[[str], T]) -> T:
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


def parse_text(content: bytes, name: str, parse: Callable[[str], T]) -> T:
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
    others = [n for n, line in enumerate(lines) if not line.isascii()]
    in_values = [n for n in others if not lines[n].partition(b"#")[0].isascii()]
    number = (in_values or others)[0]
    line = lines[number].decode(WINDOWS, errors="replace").strip()
    raise JobError(
        f"Cannot read {name}: line {number + 1} is not in UTF-8, but probably in {WINDOWS} "
        f"(ANSI): {line!r:.60}. Save the file as UTF-8."
    )


def _outcome(parse: Callable[[str], T], text: str) -> T | str:
    """Return the result of parsing, or the message of its error."""
    try:
        return parse(text)
    except JobError as error:
        return str(error)


def _replace_others(content: bytes, letter: str) -> str:
    """Decode ASCII, and put `letter` in place of every other byte."""
    return "".join(chr(byte) if byte < 128 else letter for byte in content)
