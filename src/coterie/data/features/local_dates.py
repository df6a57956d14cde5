"""Rewrites dates and times in Chinese, Japanese, Korean, Russian and Arabic in a Western form."""

# ruff: noqa: RUF001, RUF002

from __future__ import annotations

import re
import unicodedata
from functools import reduce

from coterie.data.features.month_names import in_english
from coterie.data.tables.cell_numbers import MAX_VALUE_CHARS

# The year before the first one of each era
_ERAS = {"令和": 2018, "平成": 1988, "昭和": 1925, "大正": 1911, "民國": 1911, "民国": 1911}
# Their names of months are read without a `language` in the job.
LANGUAGES = "ru", "ar"
_MORNING = "上午|早上|早晨|凌晨|午前|오전|ص"
_EVENING = "晚上|傍晚"
_HALF = f"{_MORNING}|{_EVENING}|下午|中午|午後|오후|م"
_CLOCK = r"(\d\d?)(:\d\d(?::\d\d)?)"
_ERA = re.compile(rf"({'|'.join(_ERAS)}) ?(\d{{1,3}}|元) ?年")
# These are marks for the direction of writing, weekdays, and the Russian word for year.
_FILLERS = re.compile(
    r"[\u200e\u200f\u061c]|\((?:星期|[周週])?[^\W\d](?:曜日?)?\)|(?:星期|[周週])[一二三四五六日天]"
    r"|[月火水木金土日]曜日?|[월화수목금토일]요일|(?<=\d) ?г(?:\.|ода)?(?!\w)"
)
_DAY = re.compile(
    r"(?:(\d{4}) ?[-/.年년] ?)?(\d\d?) ?[月월]份?"
    r"(?: ?(\d\d?)(?: ?[.日号號일]|(?![\d:时時点點시])))?"
)
_SPOKEN_TIME = re.compile(
    r"(\d\d?) ?[时時点點시](?: ?(半)| ?(\d\d?) ?[分분](?: ?(\d\d?) ?[秒초])?)?"
)
_TIME_OF_HALF = re.compile(rf"({_HALF}) ?{_CLOCK}|{_CLOCK} ?({_HALF})")


def western_form(cell: str) -> str:
    """Return a cell in lower case. A date without a year starts with two hyphens, as in ISO 8601.

    >>> [*map(western_form, ["2026年3月5日 下午3点半", "3月5日", "令和3年4月", "5 марта 2026 г."])]
    ['2026-03-05 15:30', '--03-05', '2021-04-01', '5 mar 2026']
    """
    if len(cell) > MAX_VALUE_CHARS:
        return cell
    text = cell.lower()
    if not text.isascii():
        text = unicodedata.normalize("NFKC", text)
        text = re.sub(r"\d", lambda digit: str(int(digit[0])), text)
        text = _ERA.sub(lambda era: f"{_ERAS[era[1]] + int(era[2].replace('元', '1'))}年", text)
        text = reduce(in_english, LANGUAGES, _FILLERS.sub("", text))
        text = _DAY.sub(_day, text)
        text = _TIME_OF_HALF.sub(_time_of_half, _SPOKEN_TIME.sub(_spoken_time, text))
    return " ".join(text.split())


def _day(found: re.Match[str]) -> str:
    year, month, day = found.groups()
    return f"{year or '-'}-{month:0>2}-{day or '1':0>2} " if year or day else found[0]


def _spoken_time(found: re.Match[str]) -> str:
    hour, half, minute, second = found.groups()
    if found[0] == found.string.strip() and not (half or minute):
        return found[0]  # On its own, 3点 may be three points or three hours.
    return f"{hour}:{30 if half else minute or 0:0>2}" + (f":{second:0>2}" if second else "")


def _time_of_half(found: re.Match[str]) -> str:
    half = found[1] or found[6]
    hour = int(found[2] or found[4])
    if hour == 12 and half in _EVENING:
        return found[0]  # This midnight may belong to either day.
    if half in _MORNING.split("|"):
        hour = 0 if hour == 12 else hour
    elif hour < (11 if half == "中午" else 12):
        hour += 12
    return f" {hour}{found[3] or found[5]}"
