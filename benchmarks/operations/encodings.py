"""Count the tables in legacy encodings that are read correctly, refused or garbled.

Every other table has only one to four words that are not ASCII. The rest have a header and 20 to
200 rows of names and sentences. The detector's thresholds were chosen on the set `tuning`, whose
text is GTK's messages and the names of countries and regions. The set `held-out` has Faker's
names, towns and occupations, and the messages of command-line tools. The messages are Debian's
translations in /usr/share/locale.
"""

from __future__ import annotations

import random
import re
import struct
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path

from benchmarks.common.report import make_parser, print_table
from coterie.data.files.sources import choose_encoding

# Each locale has the encoding in which Excel saves CSV files there.
ENCODINGS = {
    **dict.fromkeys(("de_DE", "fr_FR", "es_ES", "pt_BR", "it_IT", "sv_SE", "da_DK"), "cp1252"),
    **dict.fromkeys(("pl_PL", "cs_CZ", "hu_HU"), "cp1250"),
    **dict.fromkeys(("ru_RU", "uk_UA"), "cp1251"),
    "el_GR": "cp1253",
    "tr_TR": "cp1254",
    "he_IL": "cp1255",
    "ar_SA": "cp1256",
    "lt_LT": "cp1257",
    "th_TH": "cp874",
    "zh_CN": "gbk",
    "zh_TW": "cp950",
    "ja_JP": "cp932",
    "ko_KR": "cp949",
    "fi_FI": "cp1252",
    "sk_SK": "cp1250",
    "bg_BG": "cp1251",
}
NAME_CATALOGS = ("iso_3166-1", "iso_3166-2")
SENTENCE_CATALOGS = {
    "tuning": ("gtk30", "glib20"),
    "held-out": ("coreutils", "apt", "grep", "Linux-PAM", "PackageKit", "software-properties"),
}
OUTCOMES = ("right", "refused", "garbled")


def translations(locale: str, catalogs: Sequence[str]) -> Iterator[str]:
    """Yield the translated messages. `gettext` can look messages up, but cannot list them."""
    for folder in (locale, locale.partition("_")[0]):
        paths = (Path("/usr/share/locale", folder, "LC_MESSAGES", f"{n}.mo") for n in catalogs)
        for content in (path.read_bytes() for path in paths if path.exists()):
            num_messages, _, table_start = struct.unpack_from("<3I", content, 8)
            for number in range(1, num_messages):
                size_bytes, start = struct.unpack_from("<2I", content, table_start + 8 * number)
                yield content[start : start + size_bytes].decode(errors="replace")


def usable(texts: Sequence[str], encoding: str) -> list[str]:
    """Keep the texts that have no markup and that the encoding can store."""
    plain = (text for text in texts if text and not re.search(r'[\0-\x1f%_<";]', text))
    return sorted(
        {text for text in plain if text.encode(encoding, "replace").decode(encoding) == text}
    )


@cache
def names_and_sentences(text_set: str, locale: str) -> tuple[list[str], list[str]]:
    if text_set == "tuning":
        names = [*translations(locale, NAME_CATALOGS)]
    else:
        from faker import Faker

        fake = Faker(locale)
        fake.seed_instance(0)
        names = [make() for make in (fake.name, fake.city, fake.job) for _ in range(300)]
    sentences = [*translations(locale, SENTENCE_CATALOGS[text_set])]
    return usable(names, ENCODINGS[locale]), usable(sentences, ENCODINGS[locale])


def make_table(text_set: str, locale: str, has_few_words: bool, rng: random.Random) -> str:
    names, sentences = names_and_sentences(text_set, locale)
    num_rows = rng.randint(20, 200)
    if has_few_words:
        words = sorted({word for name in names for word in name.split() if not word.isascii()})
        values = [*rng.sample(words, min(len(words), rng.randint(1, 4))), "other", "unknown"]
        rows = [[value] for value in values + rng.choices(values, k=num_rows)]
    else:
        rows = [[rng.choice(names), rng.choice(sentences)] for _ in range(num_rows)]
    header = ["id", *("name", "comment")[: len(rows[0])], "amount"]
    lines = [[str(n), *row, f"{rng.uniform(0, 500):.2f}"] for n, row in enumerate(rows)]
    return "".join(";".join(line) + "\r\n" for line in [header, *lines])


def make_tables(text_set: str, num_files: int, seed: int) -> Iterator[tuple[str, bool, str]]:
    """Yield the locale of each table, whether it has only a few words, and its text."""
    rng = random.Random(seed)
    locales = [*ENCODINGS]
    for number in range(num_files):
        locale = locales[number // 2 % len(locales)]
        has_few_words = number % 2 == 1
        yield locale, has_few_words, make_table(text_set, locale, has_few_words, rng)


def outcome(text: str, encoding: str, path: Path) -> str:
    content = text.encode(encoding)
    path.write_bytes(content)
    found, _ = choose_encoding([path], None)
    try:
        return "right" if content.decode(found or "utf-8") == text else "garbled"
    except UnicodeDecodeError:
        return "refused"


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--set", choices=[*SENTENCE_CATALOGS], default="held-out")
    parser.add_argument("--files", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    counts: dict[str, Counter[str]] = {}
    with tempfile.TemporaryDirectory() as folder:
        for locale, has_few_words, text in make_tables(args.set, args.files, args.seed):
            found = outcome(text, ENCODINGS[locale], Path(folder, "table.csv"))
            kind = "few words" if has_few_words else "ordinary"
            for group in ("all", kind, f"{kind}, {ENCODINGS[locale]}"):
                counts.setdefault(group, Counter())[found] += 1
    rows = [
        {"files": group, **{name: counts[group][name] for name in OUTCOMES}}
        for group in sorted(counts)
    ]
    print_table("Tables in legacy encodings", rows, "files")


if __name__ == "__main__":
    main()
