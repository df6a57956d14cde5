"""Decodes job files and data files, which may be in Unicode or in a legacy encoding.

Only `detect_encoding` guesses, with one call of chardet. A command calls it, reports the result
and stores it in the job, so that every later reader decodes the file in the same way.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable

from coterie.errors import JobError

MULTI_BYTE = {
    "gb18030": "Simplified Chinese",
    "cp950": "Traditional Chinese",
    "cp932": "Japanese",
    "euc_jp": "Japanese",
    "cp949": "Korean",
}
COMMON_ENCODINGS = {
    "cp1252": "Western European",
    "cp1250": "Central European",
    "cp1251": "Cyrillic",
    "cp1253": "Greek",
    "cp1254": "Turkish",
    "cp1255": "Hebrew",
    "cp1256": "Arabic",
    "cp1257": "Baltic",
    "cp1258": "Vietnamese",
    "cp874": "Thai",
    "koi8-r": "Cyrillic",
    "cp866": "Cyrillic",
    **MULTI_BYTE,
}
# Without these candidates, chardet would take their files for a similar code page of Windows.
RARE_ENCODINGS = ("iso8859-2", "iso8859-5", "cp850", "cp852", "mac-roman", "mac-cyrillic")
ENCODINGS = (*COMMON_ENCODINGS, *RARE_ENCODINGS)
# chardet has one model for each family of encodings, and names it after another member.
CHARDET_NAMES = {"cp950": "big5hkscs", "euc_jp": "euc_jis_2004"}
# Windows writes these supersets under the names of the standards.
SUPERSETS = {
    "gb2312": "gb18030",
    "gbk": "gb18030",
    "big5": "cp950",
    "shift_jis": "cp932",
    "euc_kr": "cp949",
}
# The confidence by which the best candidate must lead, on the scale of chardet 7.9.
# `benchmarks.operations.encodings` shows how many files a value refuses and garbles.
MIN_CONFIDENCE_LEAD = 0.05
NUM_TOP_LINES = 50
NUM_SAMPLED_LINES = 5000
MAX_LINE_BYTES = 1 << 16
MAX_SAMPLE_BYTES = 20_000
CHUNK_BYTES = 1 << 20
MAX_SHOWN_CANDIDATES = 4
CONTEXT_BYTES = 30
SAVE_AS_UTF8 = "Save the file as UTF-8."
NAME_ENCODING = (
    "Name its encoding with --encoding, or save the file as UTF-8. A job file names the encoding "
    "of its training data with the key `encoding`."
)
_BOMS = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_SEPARATORS = re.compile(rb'[,;\t"]+')  # No character of several bytes contains one of these.
# Other encodings almost never form these words of UTF-8 by chance.
_UTF8_WORD = re.compile(
    rb"([\xe0-\xef][\x80-\xbf]{2}){4}"  # four characters of an Asian script
    rb"|([\xd0\xd1\xd8\xd9][\x80-\xbf]){5}"  # five Cyrillic or Arabic letters
    rb"|[a-z][\xc3-\xc5][\x80-\xbf][a-z]"  # an accent within a Latin word
)


def standard_name(name: str) -> str:
    """Return the codec that reads an encoding, or raise ValueError.

    >>> standard_name("GBK"), standard_name("Windows-1251")
    ('gb18030', 'cp1251')
    """
    try:
        "a".encode(name)
    except LookupError, ValueError:
        raise ValueError(
            f"{name!r:.40} is not an encoding. Name one such as gb18030, big5, shift_jis, euc-kr "
            "or cp1251."
        ) from None
    codec = codecs.lookup(name).name
    return SUPERSETS.get(codec, codec)


def describe(encoding: str) -> str:
    """Name an encoding with the language that it is used for."""
    language = COMMON_ENCODINGS.get(encoding)
    return f"{encoding} ({language})" if language else encoding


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


def _is_valid(content: bytes, encoding: str) -> bool:
    """Check whether the content decodes, without holding the text of a large file."""
    chunks = (content[n : n + CHUNK_BYTES] for n in range(0, len(content), CHUNK_BYTES))
    try:
        for _ in codecs.iterdecode(chunks, encoding):
            pass
    except UnicodeDecodeError:
        return False
    return True


def _is_unicode(content: bytes) -> bool:
    """Check for a mark of Unicode or for valid UTF-8."""
    if content.isascii() or content.startswith(_BOMS) or b"\0" in content:
        return True
    return _is_valid(content, "utf-8")


def detect_encoding(content: bytes, expected: str | None = None) -> str:
    """Return the encoding of a file, or "" if it is in Unicode or chardet is unsure.

    The `expected` encoding decides between the candidates of which chardet is unsure.
    """
    if _is_unicode(content):
        return ""
    candidates, is_sure = _candidates(content)
    if is_sure or not expected:
        return candidates[0] if is_sure and _is_valid(content, candidates[0]) else ""
    sample = b" ".join(sample_cells(content))
    texts = {sample.decode(name, "replace") for name in candidates}
    is_likely = sample.decode(expected, "replace") in texts
    return expected if is_likely and _is_valid(content, expected) else ""


def _candidates(content: bytes) -> tuple[list[str], bool]:
    """Return the likely encodings with the best first, and whether chardet is sure of that one."""
    import chardet

    cells = sample_cells(content)
    if not cells or _has_utf8(cells):
        return [], False
    sample = b" ".join(cells)
    encodings = {CHARDET_NAMES.get(name, name): name for name in ENCODINGS}
    results = chardet.detect_all(
        sample,
        ignore_threshold=True,
        max_bytes=MAX_SAMPLE_BYTES,
        compat_names=False,
        include_encodings=encodings,
        no_match_encoding=None,
    )
    # Encodings that give the same text do not compete, and the most common one stands for them.
    texts = {name: sample.decode(name, "replace") for name in ENCODINGS}
    confidences: dict[str, float] = {}
    for result in results:
        if found := encodings.get(result["encoding"] or ""):
            most_common = next(name for name in ENCODINGS if texts[name] == texts[found])
            confidences.setdefault(most_common, result["confidence"])
    if not confidences:
        return [], False
    best, *others = confidences
    min_confidence = confidences[best] - MIN_CONFIDENCE_LEAD
    # A rare encoding competes only from the first place. Otherwise ISO 8859-2, which shares most
    # letters with cp1250, would have ordinary Polish and Czech files refused.
    rivals = [
        name for name in others if name in COMMON_ENCODINGS and confidences[name] > min_confidence
    ]
    return [best, *rivals], min_confidence >= 0 and not rivals


def sample_cells(content: bytes) -> list[bytes]:
    """Sample the distinct non-ASCII cells of a file, from its first lines and then all over it.

    Numbers, markup and repeated values would only mislead chardet.
    """
    lines = [line for line in content.splitlines() if not line.isascii()]
    stride = 1 + len(lines) // NUM_SAMPLED_LINES
    distinct: dict[bytes, bytes] = {}
    for line in lines[:NUM_TOP_LINES] + lines[::stride]:
        cells = _SEPARATORS.split(line[:MAX_LINE_BYTES])
        if len(line) > MAX_LINE_BYTES and len(cells) > 1:
            cells.pop()  # It may end within a character.
        for cell in cells:
            if not cell.isascii():  # Cells that differ only in a number count once.
                distinct.setdefault(cell.translate(None, b"0123456789 "), cell.strip())
    return [*distinct.values()]


def _has_utf8(cells: list[bytes]) -> bool:
    """Check whether a file is damaged UTF-8, or mixes it with another encoding.

    No encoding reads such a file correctly, but chardet is often sure of one.
    """
    text = b" ".join(cells).decode(errors="replace")
    num_invalid = text.count("\N{REPLACEMENT CHARACTER}")
    num_valid = len(text) - len(text.encode("ascii", "ignore")) - num_invalid
    if num_valid > 4 * num_invalid:
        return True
    return any(_UTF8_WORD.search(cell) and _is_valid(cell, "utf-8") for cell in cells)


def as_unicode(content: bytes, encoding: str) -> bytes:
    """Convert a file from an encoding to UTF-8, unless the file is in Unicode already.

    >>> [as_unicode("城市".encode(name), "gb18030").decode() for name in ("gbk", "utf-8")]
    ['城市', '城市']
    """
    if not encoding:
        return content
    if _is_unicode(content):
        if not passes_for_unicode(content, encoding):
            return content
    elif _has_utf8(sample_cells(content)):
        return content  # `parse_text` names the line that differs from the others.
    try:
        return content.decode(encoding).encode()
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise JobError(
            f"Line {line} is not valid in {describe(encoding)}. Correct the line, or name another "
            "encoding with --encoding or with the key `encoding` beside `train`."
        ) from None


def passes_for_unicode(content: bytes, encoding: str) -> bool:
    """Check whether a file has a named encoding although it is valid UTF-8, as 元 in GBK is."""
    if content.startswith(_BOMS) or not _is_unicode(content):
        return False
    if b"\0" in content:
        return encoding.startswith(("utf-16", "utf-32"))
    if encoding.startswith("iso2022"):
        return b"\x1b" in content
    # In UTF-8, these languages need three bytes for a character, and accents start with C2 or C3.
    if encoding not in MULTI_BYTE or re.search(rb"[\xe0-\xff]", content):
        return False
    return bool(re.search(rb"[\xc4-\xdf]", content) and _is_valid(content, encoding))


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

    >>> parse_text("# café".encode("cp1252"), "a job file", lambda text: text.split("#")[0])
    ''
    """
    if (text := _decode_unicode(content, name)) is not None:
        return parse(text)
    either, other = (_outcome(parse, _replace_others(content, letter)) for letter in "xy")
    if either == other:
        return parse(_replace_others(content, "x"))
    raise _encoding_error(content, name, remedy)


def _encoding_error(content: bytes, name: str, remedy: str) -> JobError:
    """Name the first line that is not in UTF-8, and show it in each likely encoding."""
    lines = content.split(b"\n")
    invalid = [n for n, line in enumerate(lines) if not _is_unicode(line)] or [0]
    outside_comments = [n for n in invalid if not lines[n].partition(b"#")[0].isascii()]
    number = (outside_comments or invalid)[0]
    problem = f"Cannot read {name}: line {number + 1} is not in UTF-8"
    line = lines[number].strip()
    num_ascii = len(line) - len(line.lstrip(bytes(range(128))))
    line = line[max(0, num_ascii - CONTEXT_BYTES) :]  # The readings differ only after this part.
    candidates, _ = _candidates(content)
    if not candidates:
        return JobError(
            f"{problem}: {line.decode(errors='replace')!r:.60}. The file may be damaged or mix "
            "encodings. Correct the line, and save the file as UTF-8."
        )
    readings = [
        f"{describe(encoding)}: {line.decode(encoding, 'replace')!r:.60}"
        for encoding in candidates[:MAX_SHOWN_CANDIDATES]
    ]
    return JobError(f"{problem}, but may be in {', or in '.join(readings)}. {remedy}")


def _outcome[T](parse: Callable[[str], T], text: str) -> T | str:
    """Return the result of parsing, or the message of its error."""
    try:
        return parse(text)
    except JobError as error:
        return str(error)


def _replace_others(content: bytes, letter: str) -> str:
    """Decode ASCII, and put `letter` in place of every other byte."""
    return content.translate(bytes(range(128)) + 128 * letter.encode()).decode()
