"""Redaction of passwords and tokens in settings and messages, before they are shown or uploaded."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

HIDDEN = "***"
SECRETS_VARIABLE = "COTERIE_SECRETS"  # names the variables of `submit --secret`
# Signed URLs name their secrets freely (`sig`, `key`, `code`), so all other values are hidden.
PUBLIC_QUERY_KEYS = frozenset({"download", "format", "ref", "revision", "split", "version"})
# It matches the end of a path that begins with a slash.
PRIVATE_FILE = re.compile(
    r"/(\.env(?!\.(example|sample|template))[^/]*|\.(netrc|pypirc|npmrc|git-credentials|pgpass|\w*_history)"
    r"|\.(ssh|aws|gnupg)/.*|id_(rsa|dsa|ecdsa|ed25519)|kaggle\.json|[^/]*\.(env|pem|key|p12|pfx)"
    r"|([^/]*[._-])?(credentials?|secrets?|token|api_?keys?|service[_-]account)(\.\w+)?)$",
    re.IGNORECASE,
)

_SECRET_NAME = (
    r"(?:token|password|passwd|passphrase|secret|credentials?|authorization|cookie"
    r"|(?:api|access|account|auth|secret|private)[-_]?key)"
)
_SECRET_KEY = re.compile(rf"(?:{_SECRET_NAME}|(?<![a-z])(?:auth|pwd))$", re.IGNORECASE)
_SPECIAL_TOKEN = re.compile(r"(?:^|\.)(?:bos|cls|eos|mask|pad|sep|unk)_token$")  # of tokenizers
_URL_REST = re.compile(r"""(?<=://)[^\s"<>]+""")
# A password may contain `@` and `/`; digits before a `/` are a port.
_LOGIN = re.compile(r"^(?:[^/:@\[]*:(?!\d+[/?#]).*|[^/?#]*)(?=@)")
_PARAMETER = re.compile(r"(?<=[?&#])([^?&#=]*=)?([^?&#]+)")
_ASSIGNMENT = re.compile(rf"""({_SECRET_NAME}=)[^\s;&"']+""", re.IGNORECASE)
_HEADER = re.compile(r"""(\bBearer |\bAuthorization: *\w+ )[^\s"']+""")


def is_secret_key(key: str) -> bool:
    """Return whether a setting is named like a secret.

    >>> is_secret_key("task.model.with.hf_token"), is_secret_key("task.model.with.pad_token")
    (True, False)
    """
    return bool(_SECRET_KEY.search(key)) and not _SPECIAL_TOKEN.search(key)


def hide_secrets(text: str) -> str:
    """Hide the logins and queries of URLs, `password=…` and bearer tokens in a text.

    >>> hide_secrets("https://ann:s3cret@store.example/rows.csv?split=test&sig=s3cret")
    'https://***@store.example/rows.csv?split=test&sig=***'
    >>> hide_secrets("host=db password=s3cret")
    'host=db password=***'
    """
    text = hide_url_secrets(hide_values(text))
    return _HEADER.sub(rf"\1{HIDDEN}", _ASSIGNMENT.sub(rf"\1{HIDDEN}", text))


def secret_values() -> list[str]:
    """Return the values of this job's secrets, and the long lines of those that have several."""
    names = os.environ.get(SECRETS_VARIABLE, "").split(",")
    values = [value for name in names if name and (value := os.environ.get(name))]
    lines = [line for value in values for line in value.splitlines() if len(line) > 15]
    return sorted({*values, *lines}, key=len, reverse=True)


def hide_values(text: str) -> str:
    """Hide the values of this job's secrets in a text."""
    for value in secret_values():
        text = text.replace(value, HIDDEN)
    return text


def hide_values_in(log: Path) -> None:
    """Hide them in a log to which a process has written directly."""
    if secret_values():
        with suppress(OSError):
            log.write_text(hide_values(log.read_text("utf-8", "replace")), "utf-8")


def hide_url_secrets(text: str) -> str:
    """Hide only the logins and queries of URLs, so that a result like `loss_per_token=2` stays."""
    return _URL_REST.sub(_hide_in_url, text)


def _hide_in_url(match: re.Match[str]) -> str:
    url = match[0].rstrip("',.;:)")  # punctuation of the sentence around it
    return _PARAMETER.sub(_hide_value, _LOGIN.sub(HIDDEN, url)) + match[0][len(url) :]


def _hide_value(match: re.Match[str]) -> str:
    name = match[1] or ""
    return match[0] if name[:-1].lower() in PUBLIC_QUERY_KEYS else f"{name}{HIDDEN}"
