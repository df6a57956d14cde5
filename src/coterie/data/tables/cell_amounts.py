"""Separates the number in a cell from its currency, unit or magnitude."""

from __future__ import annotations

import re
import unicodedata
from decimal import Decimal

from coterie.data.tables.cell_numbers import MAX_VALUE_CHARS, is_number, readings

MAX_AMOUNT_CHARS = 48
# The powers of ten that Chinese, Japanese and Korean write after a number, the longest first
MAGNITUDES = {
    **dict.fromkeys(("万亿", "萬億"), 12),
    **dict.fromkeys(("千万", "千萬", "천만"), 7),
    **dict.fromkeys(("百万", "百萬", "백만"), 6),
    **dict.fromkeys(("亿", "億", "억"), 8),
    **dict.fromkeys(("万", "萬", "만"), 4),
    **dict.fromkeys(("千", "천"), 3),
}
_SIGN = "[A-Z]{0,2}[$£¥฿\u20a0-\u20bf]"
_CODE = "USD|EUR|GBP|CHF|JPY|CNY|RMB|INR|CAD|AUD|SEK|NOK|DKK|PLN|BRL"
_DIGITS = r"[-+−]?[.,]?\d(?:[\d.,'’\u066b\u066c ]*\d)?"
_MAGNITUDE = "|".join(MAGNITUDES)
_WORD = r"[^\W\d_]{1,6}[23]?"  # NFKC writes m² and ㎡ as m2.
_UNIT = rf"{_SIGN}|[%‰]|°[CF]?|{_WORD}(?:(?:/|\. ?){_WORD})?\.?"
_BEFORE = re.compile(rf"([-+−]?)({_SIGN}|{_CODE}|%) ?({_DIGITS}) ?({_MAGNITUDE})?")
_AFTER = re.compile(rf"({_DIGITS}) ?({_UNIT})")
# Only after a currency is the letter certainly a magnitude, and not a unit such as metres.
_LETTER_POWERS = {"k": 3, "m": 6, "mn": 6, "b": 9, "bn": 9}
_ABBREVIATED = re.compile(
    rf"([-+−]?)({_SIGN}|{_CODE}) ?(\d{{1,3}}(?:\.\d\d?)?) ?(?i:({'|'.join(_LETTER_POWERS)}))"
)
# In 1億2000万, the second number fills the places below the first. 3万5 has two meanings.
_COMPOUND = re.compile(
    r"(?<![\d.,])(\d[\d,]{0,20})(?:[亿億억] ?(?=[\d,]+[万萬만])|[万萬만] ?(?=[\d,]{3}))"
    r"(\d,\d{3}|\d{1,4})(?!\d)"
)
_THOUSANDS = re.compile(r"((?<=[万萬만]) ?\d|(?<=[亿億억]) ?\d(?=.[万萬만]))[千천](?!\d)")  # 3万5千
NEGATIVE_MARKS = "[-()\u2013\u2212]"
_NEGATIVE = re.compile(r"\(\s*([\d.,].*)\)(.*)|([^-(]*\d) ?[-\u2212](\D*)|\u2013 ?(.*)()|- (.*)()")


def with_minus(cell: str) -> str:
    """Give a negative amount a leading minus sign. Any other cell stays as it is.

    >>> [*map(with_minus, ["(1,200.50)", "12,50- €", "(3.5)%", "10-20", "(a)"])]
    ['-1,200.50', '-12,50 €', '-3.5%', '10-20', '(a)']
    """
    if len(cell) > MAX_AMOUNT_CHARS or not (found := _NEGATIVE.fullmatch(cell.strip())):
        return cell
    number, unit = (part for part in found.groups() if part is not None)
    if unit[:1].isalpha():  # The hyphen of 12-inch joins two words.
        return cell
    signed = f"-{number.strip()}{unit}"
    return signed if is_number(signed) or unit_of(signed) else cell


def split_unit(cell: str) -> tuple[str, str | None]:
    """Return an amount's number and unit. Any other cell is returned with None.

    >>> split_unit("($1,200)"), split_unit("3,5 %"), split_unit("89.5㎡"), split_unit("1億200万円")
    (('-1,200', '$'), ('3,5', '%'), ('89.5', 'm2'), ('10200', '万円'))
    """
    if len(cell) > MAX_VALUE_CHARS:
        return cell, None
    text = " ".join(unicodedata.normalize("NFKC", cell).split())
    if len(text) > MAX_AMOUNT_CHARS:
        return cell, None
    sign = ""
    if text.endswith(")") and "(" in text:  # Accountants write negative amounts like this.
        sign = "-"
        text = text[:-1].replace("(", "", 1)
    if (joined := join_compounds(text)) != text and joined.isdecimal():
        return f"{sign}{Decimal(joined).scaleb(-4)}", "万"
    text = joined
    if found := _BEFORE.fullmatch(text):
        return sign + found[1] + found[3], (found[4] or "") + found[2]
    if found := _ABBREVIATED.fullmatch(text):
        value = Decimal(found[3]).scaleb(_LETTER_POWERS[found[4].lower()])
        return f"{sign}{found[1]}{value:f}", found[2]
    if found := _AFTER.fullmatch(text):
        return sign + found[1], found[2]
    return cell, None


def join_compounds(text: str) -> str:
    """Write each number with several magnitudes, such as 1億2000万, with only its last one."""

    def joined(found: re.Match[str]) -> str:
        high, low = (int(part.replace(",", "")) for part in found.groups())
        return str(10_000 * high + low)

    if text.isascii():
        return text
    return _COMPOUND.sub(joined, _COMPOUND.sub(joined, _THOUSANDS.sub(r"\g<1>000", text)))


def unit_of(cell: str) -> str | None:
    """Return the unit of a cell that is a number with a unit."""
    number, unit = split_unit(cell)
    return unit if unit and is_number(number) else None


def split_magnitude(unit: str) -> tuple[int, str]:
    """Return the power of ten that a unit starts with, and the rest of the unit.

    >>> split_magnitude("万元"), split_magnitude("kg")
    ((4, '元'), (0, 'kg'))
    """
    prefix = next((each for each in MAGNITUDES if unit.startswith(each)), "")
    return MAGNITUDES.get(prefix, 0), unit.removeprefix(prefix)


def in_unit(cell: str, unit: str) -> str:
    """Return an amount as a number in this unit. A cell with another unit stays as it is.

    >>> in_unit("1.2亿", "万"), in_unit("3万", ""), in_unit("5kg", "kg"), in_unit("5g", "kg")
    ('12000', '30000', '5', '5g')
    """
    number, found = split_unit(cell)
    if found == unit:
        return number
    if found:
        own_power, own_base = split_magnitude(found)
        power, base = split_magnitude(unit)
        value = readings(number)[0]  # The languages with these magnitudes have a decimal point.
        if own_base != base or value is None:
            return cell
        return f"{Decimal(repr(value)).scaleb(own_power - power).normalize():f}"
    bare = cell.strip().removeprefix(unit).removesuffix(unit)
    if bare.strip() == "-" != cell.strip():  # Excel's accounting format shows 0 as "$ -".
        return "0"
    return bare if is_number(bare) else cell
