"""Reads the bodies of the OpenAI and Anthropic APIs.

A parameter is applied, known to be harmless, or refused.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Annotated, Any, ClassVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from coterie.config.validation import quoted_value
from coterie.serving.http import other_servers
from coterie.serving.http.body import Body
from coterie.serving.http.response import Refusal
from coterie.serving.http.tensors import explain, parse_json

MAX_STOP_STRINGS = 64
MAX_STOP_CHARACTERS = 1000

Json = dict[str, Any]
Count = Annotated[int, Field(ge=1)]
StopStrings = Annotated[
    list[Annotated[str, Field(max_length=MAX_STOP_CHARACTERS)]], Field(max_length=MAX_STOP_STRINGS)
]


class Parameters(BaseModel):
    """The parameters that all routes have."""

    model_config = ConfigDict(strict=True, frozen=True, allow_inf_nan=False)

    # These concern billing, storage or speed, and never change the response.
    HARMLESS: ClassVar[Collection[str]] = ()
    # These are supported only with the value that turns them off.
    NEUTRAL: ClassVar[Mapping[str, Any]] = {}
    # These are refused with a remedy of their own.
    REMEDIES: ClassVar[Mapping[str, str]] = {}
    # The API's names for the parameters of Chat Completions that the model's errors mention.
    OWN_NAMES: ClassVar[Mapping[str, str]] = {}

    model: str = ""


class SamplingParameters(Parameters):
    """The fields of `Sampling`. The model's generation config supplies those that are missing."""

    temperature: float | None = None
    top_p: float | None = None
    top_k: int | None = None
    min_p: float | None = None
    presence_penalty: float | None = None
    frequency_penalty: float | None = None
    repetition_penalty: float | None = None
    seed: int | None = None
    stream: bool = False

    def sampling_fields(self) -> Json:
        """Return the fields of `Sampling` that the request sets, other than the seed."""
        names = SamplingParameters.model_fields.keys() - {"model", "seed", "stream"}
        given = self.model_dump(include=names, exclude_none=True)
        if given.get("top_k") == -1:  # how clients of vLLM turn it off
            given["top_k"] = 0
        return given


def read_parameters[P: Parameters](kind: type[P], body: Body) -> P:
    """Parse a request, or raise `Refusal`. A null counts as missing.

    >>> read_parameters(SamplingParameters, b'{"top_k": 5, "top_p": null}').sampling_fields()
    {'top_k': 5}
    """
    data = parse_json(body)
    if not isinstance(data, dict):
        raise Refusal(400, f"The body must be a JSON object, not {quoted_value(data)}.")
    given = {name: value for name, value in data.items() if value is not None}
    neutral = dict(kind.NEUTRAL)
    if issubclass(kind, SamplingParameters):
        given = other_servers.translated(given, kind.model_fields)
        neutral |= other_servers.NEUTRAL
    for name, value in given.items():
        if name in kind.model_fields or name in kind.HARMLESS or name in other_servers.HARMLESS:
            continue
        if name not in neutral:
            remedy = kind.REMEDIES.get(name, "Remove it.")
            message = f"The parameter {quoted_value(name)} is not supported. {remedy}"
            raise invalid(message, name, "unsupported_parameter")
        if value != neutral[name]:
            raise unsupported(name, value, kind.REMEDIES.get(name, "Remove it."))
    try:
        return kind.model_validate(given)
    except ValidationError as error:
        raise invalid(_explain(error), str(error.errors()[0]["loc"][0])) from None


def check_fields(value: Mapping[str, Any], known: Collection[str], name: str) -> None:
    """Refuse the fields of a nested parameter that are neither known nor null."""
    for key, each in value.items():
        if key not in known and each is not None:
            message = f"The field {quoted_value(key)} of `{name}` is not supported. Remove it."
            raise invalid(message, name, "unsupported_parameter")


def invalid(message: str, parameter: str, code: str | None = None) -> Refusal:
    """Return the 400 error for a parameter."""
    return Refusal(400, message, parameter=parameter, code=code)


def unsupported(name: str, value: Any, remedy: str) -> Refusal:
    """Return the 400 error for a value that may be valid in the API, but is not supported here."""
    message = f"The value {quoted_value(value)} of `{name}` is not supported. {remedy}"
    return invalid(message, name, "unsupported_value")


def _explain(error: ValidationError) -> str:
    first = error.errors()[0]
    if " should have " not in first["msg"]:
        return explain(error)
    return f"{first['loc'][0]} must have {first['msg'].partition(' should have ')[2]}."
