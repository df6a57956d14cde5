"""Detects legacy text encodings, such as GBK, Shift JIS and the Windows code pages."""

from __future__ import annotations

import codecs
import re
from collections.abc import Collection, Sequence

WINDOWS = "cp1252"  # what editors on Western Windows call ANSI
MULTI_BYTE = {
    "gb18030": "Simplified Chinese",
    "cp950": "Traditional Chinese",
    "cp932": "Japanese",
    "euc_jp": "Japanese",
    "cp949": "Korean",
}
# Of encodings that give the same text, the first is chosen.
LANGUAGES = {
    WINDOWS: "Western European",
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
# Windows writes these supersets under the names of the standards.
SUPERSETS = {
    "gb2312": "gb18030",
    "gbk": "gb18030",
    "big5": "cp950",
    "shift_jis": "cp932",
    "euc_kr": "cp949",
}
# The detector cannot tell these extensions from those of Windows, which differ in common signs.
RARE_VARIANTS = {"shift_jis_2004": "cp932", "big5hkscs": "cp950", "euc_jis_2004": "euc_jp"}
MIN_LEAD = 1.5  # An encoding is chosen if the detector is this many times as sure as of any other.
MIN_LEAD_OF_FEW_BYTES = 2.5
FEW_BYTES = 16
MAX_DAMAGED_SHARE = 0.05
NUM_TOP_LINES = 50
NUM_SAMPLED_LINES = 5000
MAX_LINE_BYTES = 1 << 16
MAX_SAMPLE_BYTES = 10_000
_SEPARATORS = re.compile(rb'[,;\t"]+')  # No character of several bytes contains one of these.
_WESTERN_SIGNS = re.compile(r"[€£°\xa0]|(?<![a-z])µ[gmsL]\b|m[²³](?![a-z])".encode(WINDOWS))
# Other encodings almost never form these words of UTF-8 by chance.
_UTF8_WORD = re.compile(
    rb"([\xe0-\xef][\x80-\xbf]{2}){4}|([\xd0\xd1\xd8\xd9][\x80-\xbf]){5}"
    rb"|[a-z][\xc3-\xc5][\x80-\xbf][a-z]"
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
    return f"{encoding} ({LANGUAGES[encoding]})" if encoding in LANGUAGES else encoding


def sample_fields(content: bytes) -> list[bytes]:
    """Sample the distinct non-ASCII cells of a file, from its first lines and then all over it.

    Numbers, markup and repeated values would only mislead the detector.
    """
    lines = [line for line in content.splitlines() if not line.isascii()]
    lines = lines[:NUM_TOP_LINES] + lines[:: 1 + len(lines) // NUM_SAMPLED_LINES]
    fields = (field for line in lines for field in _split(line) if not field.isascii())
    distinct = dict[bytes, bytes]()
    for field in fields:  # Cells that differ only in a number count once.
        distinct.setdefault(field.translate(None, b"0123456789 "), field.strip())
    return [*distinct.values()]


def _split(line: bytes) -> list[bytes]:
    fields = _SEPARATORS.split(line[:MAX_LINE_BYTES])
    return fields[:-1] if len(line) > MAX_LINE_BYTES and len(fields) > 1 else fields


def has_utf8(fields: Sequence[bytes]) -> bool:
    """Check whether a file is damaged UTF-8, or mixes it with another encoding."""
    text = b" ".join(fields).decode(errors="replace")
    num_invalid = text.count("\N{REPLACEMENT CHARACTER}")
    num_valid = len(text) - len(text.encode("ascii", "ignore")) - num_invalid
    if num_valid > 4 * num_invalid:
        return True
    return any(_UTF8_WORD.search(field) and decoded(field, "utf-8") for field in fields)


def likely_encodings(
    fields: Sequence[bytes], words: Collection[str] = (), usual: str = ""
) -> list[str]:
    """Return the encodings that the fields may have, the most likely first.

    Args:
        fields: The result of `sample_fields`.
        words: Cells that the file is expected to have, such as the names of its columns.
        usual: The encoding of related files, which decides if the detector is unsure.

    >>> likely_encodings(["城市".encode("gbk")], words=["城市"])
    ['gb18030']
    """
    if not fields or has_utf8(fields):
        return []
    if all(_WESTERN_SIGNS.sub(b"", field).isascii() for field in fields):
        return [usual or WINDOWS]
    names = [*dict.fromkeys(filter(None, (usual, *LANGUAGES)))]
    if wanted := {word.strip() for word in words if not word.isascii()}:
        counts = {n: len(wanted.intersection(decoded(f, n) for f in fields)) for n in names}
        if most := max(counts.values()):
            names = [name for name in names if counts[name] == most]
            return _choose(fields, names, usual, allows_others=False) or names
    return _choose(fields, names, usual, allows_others=True)


def _choose(
    fields: Sequence[bytes], names: Sequence[str], usual: str, allows_others: bool
) -> list[str]:
    sample = _intact_sample(fields)
    known = {decoded(sample, name): name for name in reversed(names)}
    if len(known) == 1:
        return [*known.values()]
    scores = {
        text: score for text, score in _scores(sample).items() if allows_others or text in known
    }
    best = max((score for score, _ in scores.values()), default=0.0)
    is_short = sum(byte > 127 for byte in sample) < FEW_BYTES
    lead = MIN_LEAD_OF_FEW_BYTES if is_short else MIN_LEAD
    # A rare encoding, such as one of the classic Mac OS, counts only if it is the most likely one.
    found = [
        known.get(text, name)
        for text, (score, name) in scores.items()
        if (lead * score >= best if text in known else score == best)
    ]
    if is_short and not set(found) & set(names):
        found += known.values()
    return [usual] if usual in found else found


def _scores(sample: bytes) -> dict[str, tuple[float, str]]:
    """Return the detector's confidence in each reading of the sample, and its encoding."""
    import chardet

    scores: dict[str, tuple[float, str]] = {}
    results = chardet.detect_all(sample, ignore_threshold=True)
    # chardet 6 rules out Japanese because of one added kanji, as Python writes it in 髙橋.
    standard = decoded(sample, "cp932").encode("shift_jis", "ignore")
    if len(sample) / 2 < len(standard) < len(sample):
        result = chardet.detect(standard)
        if (result["encoding"] or "").lower() in ("cp932", "shift_jis"):
            result["encoding"] = "cp932"
            results.append(result)
    for result in sorted(results, key=lambda each: -each["confidence"]):
        name = result["encoding"] or ""
        if not decoded(sample, name):
            continue
        name = standard_name(name)
        if name in RARE_VARIANTS and decoded(sample, RARE_VARIANTS[name]):
            name = RARE_VARIANTS[name]
        if text := decoded(sample, name):
            scores.setdefault(text, (result["confidence"], name))
    return scores


def _intact_sample(fields: Sequence[bytes]) -> bytes:
    """Join the first fields without a few damaged ones, which would rule out the right encoding."""
    kept = []
    size_bytes = 0
    for field in fields:
        kept.append(field)
        if (size_bytes := size_bytes + len(field)) > MAX_SAMPLE_BYTES:
            break
    damaged = min(({f for f in kept if not decoded(f, name)} for name in MULTI_BYTE), key=len)
    if len(damaged) <= MAX_DAMAGED_SHARE * len(kept) + (len(kept) > 4):
        kept = [field for field in kept if field not in damaged]
    return b" ".join(kept)


def decoded(content: bytes, encoding: str) -> str:
    """Return the text, or nothing if the content is not valid in this encoding."""
    try:
        return content.decode(encoding)
    except ValueError, LookupError:
        return ""
