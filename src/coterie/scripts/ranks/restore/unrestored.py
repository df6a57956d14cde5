"""Stands in for a value that a checkpoint lacks, and notices if the script uses it.

Most such values, like a large batch or a figure, are assigned anew before they are read. Repeating
the whole training for them would be a waste.
"""

from __future__ import annotations

from typing import Any, NoReturn

_OPERATORS = (
    "add",
    "sub",
    "mul",
    "truediv",
    "floordiv",
    "mod",
    "pow",
    "matmul",
    "and",
    "or",
    "xor",
)
_USES = (
    *(f"{side}{name}" for name in _OPERATORS for side in ("", "r")),
    *("eq", "ne", "lt", "le", "gt", "ge", "neg", "abs", "invert", "bool", "int", "float", "index"),
    *("len", "iter", "next", "contains", "getitem", "setitem", "call", "enter"),
    *("repr", "format", "reduce_ex", "array"),
)


class UnrestoredUse(BaseException):
    """The script needs a value that was not restored. Its `except Exception` must not hide that."""


class Unrestored:
    """Raises UnrestoredUse on any use."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, attribute: str) -> NoReturn:
        if attribute.startswith("__"):  # Python and libraries look for these in any object.
            raise AttributeError(attribute)
        self._refuse()

    @classmethod
    def __torch_function__(cls, *_: Any, **__: Any) -> NoReturn:
        raise UnrestoredUse("it uses a large tensor that Coterie cannot restore")

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise UnrestoredUse(f"it uses `{self._name}`, which Coterie cannot restore")


for _use in _USES:
    setattr(Unrestored, f"__{_use}__", Unrestored._refuse)
