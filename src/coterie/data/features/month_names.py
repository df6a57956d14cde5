"""Translates the names of months into English, with the calendars of the Unicode CLDR."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import cache, lru_cache

from coterie.errors import JobError

ENGLISH = "en"
MIN_PREFIX_CHARS = 3
MAX_DATE_WORDS = 60  # twelve months and seven weekdays in several forms, and a few other words
NUM_DECISIVE_NAMES = 8
_WORD = re.compile(r"([^\s\d.,/:()+\u060c-]+)(\.?)")


@lru_cache(maxsize=4096)
def _folded(word: str) -> str:
    """Return a word without case and accents, which people and programs often leave out."""
    letters = unicodedata.normalize("NFKD", word.casefold())
    return "".join(each for each in letters if not unicodedata.combining(each)).strip(".")


@cache
def month_numbers(language: str) -> dict[str, int]:
    """Return the month that each name or unambiguous start of a name means in a language.

    >>> french = month_numbers("fr")
    >>> french["fevr"], french["juil"], "jui" in french
    (2, 7, False)
    """
    import babel

    if not babel.localedata.exists(language):
        raise JobError(f"The `language` {language!r:.40} is unknown. Use a code such as de.")
    months = babel.Locale.parse(language).months
    names = {
        _folded(name): number
        for context in ("format", "stand-alone")
        for width in ("abbreviated", "wide")
        for number, name in months[context][width].items()
        if _WORD.fullmatch(name)
    }
    starts = {(n[:end], m) for n, m in names.items() for end in range(MIN_PREFIX_CHARS, len(n))}
    counts = Counter(start for start, _ in starts)
    return {start: number for start, number in starts if counts[start] == 1} | names


@cache
def _translations(language: str) -> dict[str, str]:
    """Map months to English, and weekdays and words such as the Spanish "de" to nothing."""
    import babel

    numbers = month_numbers(language)
    locale = babel.Locale.parse(language)
    english = babel.Locale(ENGLISH).months["format"]["abbreviated"]
    days = [n for width in ("abbreviated", "wide") for n in locale.days["format"][width].values()]
    patterns = " ".join(each.pattern for each in locale.date_formats.values())
    literals = re.findall("'([^']+)'", patterns)
    fillers = [_folded(word) for text in (*days, *literals) for word, _ in _WORD.findall(text)]
    return dict.fromkeys(fillers, "") | {name: english[n].lower() for name, n in numbers.items()}


def in_english(cell: str, language: str) -> str:
    """Rewrite a date that names its month in a language. Any other cell stays as it is.

    >>> in_english("lunes, 6 de enero de 2025", "es"), in_english("3. März 2025", "de")
    ('6 jan 2025', '3. mar 2025')
    """
    words = _translations(language)
    if not any(words.get(_folded(word)) for word, _ in _WORD.findall(cell)):
        return cell
    text = _WORD.sub(lambda found: words.get(_folded(found[1]), found[0]), cell)
    return " ".join(text.split()).strip(" ,.-")


def find_language(cells: Sequence[str]) -> str | None:
    """Return the language that explains most words of these dates, unless that is ambiguous.

    >>> find_language(["1 listopada 2024", "1 grudnia 2024"]), find_language(["1 listopada 2024"])
    ('pl', None)
    """
    words = {_folded(word) for cell in cells for word, _ in _WORD.findall(cell)}
    if not 0 < len(words) <= MAX_DATE_WORDS:
        return None
    readings = {}
    for language in _official_languages():
        readings[language] = known = _known(words, language)
        # Loading all languages takes half a second, and no two disagree on this many names.
        if len(known) == len(words) and len({*known.values()}) >= NUM_DECISIVE_NAMES:
            return language
    best = max(readings, key=lambda each: len(readings[each]))
    rivals = (each for each in readings.values() if len(each) == len(readings[best]))
    is_clear = any(readings[best].values()) and all(each == readings[best] for each in rivals)
    return best if is_clear else None


def _known(words: Iterable[str], language: str) -> dict[str, str]:
    translations = _translations(language)
    return {word: translations[word] for word in words if word in translations}


@cache
def _official_languages() -> list[str]:
    """Return the official languages of all countries, starting with those that most share."""
    import babel.languages

    counts = Counter(
        language
        for territory in babel.Locale(ENGLISH).territories
        for language in babel.languages.get_official_languages(str(territory), de_facto=True)
    )
    return [language for language, _ in counts.most_common() if babel.localedata.exists(language)]
