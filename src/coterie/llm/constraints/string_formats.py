"""Regular expressions for the `format` of strings.

Each matches only valid values, but not all of them. llguidance has its own, which allow dates such
as February 29 of any year, and which are not available for strings without JSON's quotes.
"""

from __future__ import annotations

_FOURTH = "(0[48]|[2468][048]|[13579][26])"
_YEAR = "([1-9][0-9]{3}|0[1-9][0-9]{2}|00[1-9][0-9]|000[1-9])"
_DAY = "((0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)"
_DATE = f"({_YEAR}-{_DAY}|([0-9]{{2}}{_FOURTH}|{_FOURTH}00)-02-29)"
_MINUTE = "([01][0-9]|2[0-3]):[0-5][0-9]"
_TIME = rf"{_MINUTE}:[0-5][0-9](\.[0-9]{{1,6}})?(Z|[+-]{_MINUTE})"
_N = "[0-9]{1,6}"
_HOURS = f"T({_N}H({_N}M({_N}S)?)?|{_N}M({_N}S)?|{_N}S)"
_DAYS = f"({_N}Y({_N}M({_N}D)?)?|{_N}M({_N}D)?|{_N}D)"
_LABEL = "[a-zA-Z0-9]{1,20}(-[a-zA-Z0-9]{1,20}){0,2}"
_HOST = rf"({_LABEL}\.){{0,3}}[a-zA-Z][a-zA-Z0-9]{{0,29}}(-[a-zA-Z0-9]{{1,20}})?"
_EMAIL = (
    rf"[a-zA-Z0-9_+-]{{1,20}}(\.[a-zA-Z0-9_+-]{{1,20}}){{0,2}}@({_LABEL}\.){{1,3}}[a-z]{{2,20}}"
)
_OCTET = "(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
_IPV4 = rf"({_OCTET}\.){{3}}{_OCTET}"
_HEX = "[0-9a-fA-F]"
_GROUP = f"{_HEX}{{1,4}}"
_IPV6 = f"({_GROUP}:){{7}}{_GROUP}|" + "|".join(
    (f"({_GROUP}:){{{n}}}" if n else ":") + f":(({_GROUP}:){{0,{6 - n}}}{_GROUP})?"
    for n in range(7)
)
_IN_URI = f"([a-zA-Z0-9._~!$&'()*+,;=:@/?-]|%{_HEX}{{2}})*"
_PATH = f"([/?]{_IN_URI})?(#{_IN_URI})?"
_URI = (
    f"[a-z][a-z0-9+.-]{{0,30}}://({_HOST}|{_IPV4})(:[1-5]?[0-9]{{1,4}})?{_PATH}"
    f"|file:///{_IN_URI}|(mailto|urn|tel|data):[a-zA-Z0-9+]{_IN_URI}"
)


def _uuid(version: str, variant: str = "[89abAB]") -> str:
    return f"{_HEX}{{8}}-{_HEX}{{4}}-{version}{_HEX}{{3}}-{variant}{_HEX}{{3}}-{_HEX}{{12}}"


FORMATS = {
    "date": _DATE,
    "time": _TIME,
    "date-time": f"{_DATE}T{_TIME}",
    "duration": f"P({_DAYS}({_HOURS})?|{_HOURS}|{_N}W)",
    "email": _EMAIL,
    "hostname": _HOST,
    "ipv4": _IPV4,
    "ipv6": _IPV6,
    "ipvanyaddress": f"{_IPV4}|{_IPV6}",
    "uri": _URI,
    "uuid": _uuid(_HEX, _HEX),
    **{f"uuid{version}": _uuid(version) for version in "1345678"},
}
# These say what a string is for, or how a number is stored.
UNRESTRICTED_FORMATS = frozenset(
    {"binary", "password", "path", "file-path", "directory-path"}
    | {"int32", "int64", "float", "double"}
)
