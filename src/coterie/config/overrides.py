"""Overrides of the form `a.b=value`, which are applied to a file's values before validation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coterie.config.validation import quoted_value
from coterie.config.yaml_io import read_yaml
from coterie.errors import JobError

SHORT_FORMS = {
    "agents": "local",
    "best": "metric",
    "lora": "rank",
}  # the key that a short form sets


def with_overrides(
    data: dict[str, Any], overrides: Sequence[str], option: str = "--set"
) -> dict[str, Any]:
    """Return a copy of `data` with the overrides applied, or raise JobError for a malformed one.

    >>> with_overrides({"agents": {"local": 2}}, ["agents.remote=1"])
    {'agents': {'local': 2, 'remote': 1}}
    >>> with_overrides({"agents": 3}, ["agents.speeds=[4, 2, 1]"])
    {'agents': {'local': 3, 'speeds': [4, 2, 1]}}
    >>> with_overrides({}, ["listen=[::]:7000"])
    {'listen': '[::]:7000'}
    """
    for override in overrides:
        data = _with_override(data, override, option)
    return data


def _with_override(data: dict[str, Any], override: str, option: str) -> dict[str, Any]:
    dotted, equals, value = override.partition("=")
    keys = dotted.strip().split(".")
    if not equals or not all(keys):
        raise JobError(
            f"{option}: {override!r} does not have the form KEY=VALUE. Write, for example, "
            "until.epochs=5."
        )
    if keys == ["listen"] and value.startswith(("[", "*")):  # YAML would see a list or an alias.
        return {**data, "listen": value}
    changed = section = dict(data)
    for num, key in enumerate(keys[:-1], start=1):
        inner = _in_long_form(key, keys[num], section.get(key))
        if not isinstance(inner, dict):
            raise JobError(
                f"{option} {override}: `{'.'.join(keys[:num])}` is {quoted_value(inner)}, which "
                "has no keys. Set it as a whole."
            )
        section[key] = section = dict(inner)
    section[keys[-1]] = read_yaml(value, f"{option} {override}")
    return changed


def _in_long_form(key: str, next_key: str, found: object) -> object:
    """Expand a section that the file gives as a number or string into a mapping."""
    if found is None:
        return {}
    if key in SHORT_FORMS and isinstance(found, int | str):
        return {SHORT_FORMS[key]: found}
    is_call = isinstance(found, str) and next_key in ("call", "with", "every")
    return {"call": found} if is_call else found
