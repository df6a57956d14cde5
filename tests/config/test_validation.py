"""Errors about invalid values are one sentence each."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, ValidationError

from coterie.config.cluster import Cluster
from coterie.config.guest_data import GuestDataFile
from coterie.config.job import Job
from coterie.config.validation import error_sentence, quoted_value


class Cup(BaseModel):
    model_config = ConfigDict(extra="forbid")
    size: int


class Tea(BaseModel):
    model_config = ConfigDict(extra="forbid")
    minutes: int
    cups: list[Cup] = []


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ({}, "The key `minutes` is missing. Add it."),
        (
            {"minutes": "long"},
            "`minutes` must be a valid integer, unable to parse string as an integer, "
            "but is 'long'. Pour again.",
        ),
        (
            {"minutes": 1, "cups": [{"sise": 2}]},
            "Unknown key 'sise' in `cups.0`. Did you mean 'size'",
        ),
        ({"minutes": 1, "xyz": 2}, "key 'xyz' in the tea. The valid keys are minutes, cups"),
        ({"minutes": 1, "cups": [3]}, "`cups.0` must be"),
    ],
)
def test_the_first_problem_is_reported(data: dict[str, Any], message: str) -> None:
    with pytest.raises(ValidationError) as error:
        Tea.model_validate(data)
    assert message in error_sentence(error.value, data, Tea, "the tea", "pour again")


def test_long_values_are_shortened() -> None:
    assert quoted_value("x" * 100) == "'" + "x" * 56 + "..."


@pytest.mark.parametrize("model", [Job, Cluster, GuestDataFile])
def test_every_key_has_a_description_for_the_reference(model):
    def keys(part):
        if isinstance(part, dict):
            yield from part.get("properties", {}).items()
        for inner in part.values() if isinstance(part, dict) else part:
            if isinstance(inner, dict | list):
                yield from keys(inner)

    assert [name for name, key in keys(model.model_json_schema()) if "description" not in key] == []
