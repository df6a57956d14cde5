"""The building blocks of job files: sections, and references to the user's code.

References remain strings here, so that only the process that needs the code imports it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Annotated, Any

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    GetJsonSchemaHandler,
    JsonValue,
    field_validator,
    model_serializer,
    model_validator,
)
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema

from coterie.config.validation import quoted_value
from coterie.config.yaml_io import YesNoWord
from coterie.errors import JobError
from coterie.machine.compute.memory_limit import parse_size

_YES_NO = {"yes": True, "on": True, "no": False, "off": False}

Positive = Annotated[float, Field(strict=True, gt=0, allow_inf_nan=False)]
Flag = Annotated[
    bool, Field(strict=True), BeforeValidator(lambda found: _YES_NO.get(str(found).lower(), found))
]
"""true or false, also written yes, no, on and off."""

Size = Annotated[int, BeforeValidator(parse_size, json_schema_input_type=int | str)]
"""A number of bytes, also written like 2GB or 2Gi."""

SLUG = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")  # a name that is safe as a file name
NAME_RULE = "Use at most 64 letters, digits, '-' and '_', and begin with a letter or digit."
_CALL_PATTERN = re.compile(r"\w+(\.\w+)*:[A-Za-z_]\w*(\.\w+)*")  # modules may start with a digit


def with_short_form(short_form: JsonSchemaValue) -> Callable[..., JsonSchemaValue]:
    """Return a JSON schema hook for a section that also has a shorter form."""

    def modify_schema(
        cls: type[BaseModel], core: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        whole = handler(core)
        about: JsonSchemaValue = {
            key: whole.pop(key) for key in ("title", "description") if key in whole
        }
        return {**about, "anyOf": [short_form, whole]}

    return modify_schema


def omitted_if_none(*keys: str) -> Any:
    """Return a serializer that leaves out new keys, so that stored jobs keep their digests."""

    def serialize(self: BaseModel, dump: Callable[[Any], dict[str, Any]]) -> dict[str, Any]:
        return {k: v for k, v in dump(self).items() if v is not None or k not in keys}

    return model_serializer(mode="wrap")(serialize)


class JobSection(BaseModel):
    """A section of a job file: unknown keys are refused, and values cannot be changed."""

    model_config = ConfigDict(
        extra="forbid", frozen=True, populate_by_name=True, use_attribute_docstrings=True
    )


class CallableRef(JobSection):
    """A reference to a function or class, with keyword arguments.

    The arguments go under `with`. A reference without arguments can be written as a string.

    >>> CallableRef.model_validate("torch.optim:SGD") == CallableRef(call="torch.optim:SGD")
    True
    >>> CallableRef.model_validate({"call": "torch.optim:SGD", "with": {"lr": 0.1}}).kwargs
    {'lr': 0.1}
    """

    call: str
    """The function or class to call, as `module:name`."""
    kwargs: dict[str, JsonValue] = Field(
        default_factory=dict, validation_alias="with", serialization_alias="with"
    )
    """The keyword arguments of the call."""

    __get_pydantic_json_schema__ = classmethod(
        with_short_form({"type": "string", "pattern": f"^{_CALL_PATTERN.pattern}$"})
    )

    @model_validator(mode="before")
    @classmethod
    def _from_string(cls, found: object) -> object:
        if isinstance(found, str):
            return {"call": found}
        if isinstance(found, Mapping | CallableRef):
            return found
        raise JobError(
            f"Write 'module:function' or {{call: ..., with: ...}}, not {quoted_value(found)}."
        )

    @field_validator("kwargs", mode="before")
    @classmethod
    def _check_yes_no(cls, kwargs: object) -> object:
        if word := _find_yes_no(kwargs):
            meaning = str(_YES_NO[word.lower()]).lower()
            raise JobError(
                f"YAML 1.1 and 1.2 read the unquoted word {word} differently. Write {meaning}, or "
                f"'{word}' in quotes."
            )
        return kwargs

    @field_validator("call")
    @classmethod
    def _check_call(cls, call: str) -> str:
        if _CALL_PATTERN.fullmatch(call):
            return call
        module, _, name = call.rpartition(".")
        suggestion = f"{module}:{name}"
        is_valid = _CALL_PATTERN.fullmatch(suggestion)
        hint = f"Did you mean {suggestion!r}?" if is_valid else "Write, for example, my_task:model."
        raise JobError(f"{call!r} does not have the form 'module:function'. {hint}")


def _find_yes_no(value: object) -> YesNoWord | None:
    """Return the first unquoted yes, no, on or off, which could mean a boolean or a string."""
    if isinstance(value, YesNoWord):
        return value
    if isinstance(value, Mapping):
        value = list(value.values())
    return next(filter(None, map(_find_yes_no, value)), None) if isinstance(value, list) else None
