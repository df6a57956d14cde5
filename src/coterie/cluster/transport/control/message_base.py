"""The base class of all messages, and field types that reject impossible values on arrival."""

from __future__ import annotations

from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from coterie.machine.files.file_names import stays_in_folder


def _check_file_path(path: str) -> str:
    if stays_in_folder(path) and path.isprintable() and "\\" not in path:
        return path
    raise ValueError("the path must name a file below a folder")


Count = Annotated[int, Field(ge=0, lt=1 << 62)]
PositiveCount = Annotated[int, Field(gt=0, lt=1 << 62)]
NonNegative = Annotated[float, Field(ge=0, lt=1e30, allow_inf_nan=False)]
Positive = Annotated[float, Field(gt=1e-30, lt=1e30, allow_inf_nan=False)]
LayerFields = tuple[str, NonNegative, Count, NonNegative, NonNegative]  # see `world.Layer`
FilePath = Annotated[str, AfterValidator(_check_file_path)]  # a file within a checkpoint
# This is host:port#key, with an IPv6 host in brackets.
Endpoint = Annotated[str, Field(pattern=r"^(([^\s:/#]+|\[[^\s/#]+\]):[0-9]{1,5}(#.+)?)?$")]


class WireMessage(BaseModel):
    """A message between processes. Unknown or mistyped fields are rejected."""

    model_config = ConfigDict(extra="forbid", frozen=True, ser_json_inf_nan="constants")
