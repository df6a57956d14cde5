"""Parses request bodies, and converts between NumPy arrays and JSON or binary tensors."""

from __future__ import annotations

import base64
import binascii
import math
import struct
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray
from pydantic import ConfigDict, ValidationError
from pydantic_core import from_json

from coterie.config.validation import quoted_value
from coterie.data.samples.arrays import DATATYPES
from coterie.serving.http.body import Body
from coterie.serving.http.response import Refusal

STRICT = ConfigDict(strict=True)  # rejects numbers in quotes
Array = NDArray[Any]

LENGTH_PREFIX = struct.Struct("<I")  # precedes each element of a binary BYTES tensor
# The JSON types that each NumPy kind accepts, and their name in error messages.
_JSON_TYPES: dict[str, tuple[frozenset[type], str]] = {
    "b": (frozenset({bool}), "true or false"),
    "i": (frozenset({int}), "whole numbers"),
    "u": (frozenset({int}), "whole numbers from 0"),
    "f": (frozenset({int, float}), "numbers"),
    "O": (frozenset({str, dict}), 'texts, or {"b64": ...} for other bytes'),
}
_DATATYPE_NAMES = {dtype: name for name, dtype in DATATYPES.items()}
_NUMBER_TYPES = frozenset(dtype for dtype, name in _DATATYPE_NAMES.items() if name != "BYTES")


def parse_json(text: Body) -> Any:
    """Parse JSON, accepting the NaN and Infinity that Python clients write.

    >>> parse_json(b'{"instances": [NaN]}')
    {'instances': [nan]}
    """
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError:
        return _parse_with_nan(text)


def _parse_with_nan(text: Body) -> Any:
    try:
        return from_json(text)
    except ValueError as error:
        start = quoted_value(text[:40].decode(errors="replace"))
        detail = f"starts with {start}" if text else "is empty"
        raise Refusal(400, f"The body is not valid JSON ({error}). It {detail}.") from None


def explain(error: ValidationError) -> str:
    """Describe the first validation error of a request, with the path of its field.

    >>> from pydantic import TypeAdapter
    >>> try:
    ...     TypeAdapter(dict[str, list[int]]).validate_python({"shape": [1, "a"]})
    ... except ValidationError as error:
    ...     explain(error)
    "shape[1] must be a valid integer, not 'a'."
    """
    first = error.errors()[0]
    path = "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in first["loc"])
    field = path.removeprefix(".") or "The body"
    if first["type"] == "missing":
        return f"The field {field} is missing."
    expected = first["msg"].partition(" should be ")[2].partition(",")[0] or first["msg"]
    return f"{field} must be {expected}, not {quoted_value(first['input'])}."


def datatype_of(array: Array) -> str:
    """Return the protocol's name for an array's dtype.

    >>> datatype_of(np.zeros(1, np.float32)), datatype_of(np.array(["yes"]))
    ('FP32', 'BYTES')
    """
    return _DATATYPE_NAMES.get(array.dtype, "BYTES")


def array_from_json(data: Any, datatype: str, field: str) -> Array:
    """Convert nested lists to an array, or raise `Refusal` for a value of another type.

    >>> array_from_json([[1, 2], [3, 4]], "FP32", "data").shape
    (2, 2)
    """
    shape, values = _flattened(data, field)
    dtype = DATATYPES[datatype]
    types, expected = _JSON_TYPES[dtype.kind]
    if not types.issuperset(map(type, values)):
        index = next(i for i, value in enumerate(values) if type(value) not in types)
        raise Refusal(
            400,
            f"{field} must hold {expected} for {datatype}, but it has "
            f"{quoted_value(values[index])} at position {index}.",
        )
    if dtype.kind == "O":
        elements = [v if isinstance(v, str) else _decode_base64(v, field) for v in values]
        return _array_of_elements(elements).reshape(shape)
    try:
        return np.array(values, dtype).reshape(shape)
    except OverflowError as error:
        raise Refusal(
            400, f"{field} has a number that does not fit into {datatype} ({error})."
        ) from None


def array_from_binary(
    body: bytes | bytearray, place: tuple[int, int], datatype: str, shape: Sequence[int], field: str
) -> Array:
    """Read an array from a range of `body`. Only BYTES and BOOL are copied.

    >>> array_from_binary(b"{}\\x01\\x00\\x02\\x00", (2, 6), "INT16", (2,), "data")
    array([1, 2], dtype=int16)
    """
    start, stop = place
    if datatype == "BYTES":
        elements = _split_elements(memoryview(body)[start:stop], math.prod(shape), field)
        return _array_of_elements(list(elements)).reshape(shape)
    array: Array = np.ndarray(shape, DATATYPES[datatype], body, start)
    # NumPy booleans must be 0 or 1 in memory.
    return array.view(np.uint8) != 0 if datatype == "BOOL" else array


def binary_from_array(array: Array) -> bytes:
    """Serialise an array in row-major order, with a length before each BYTES element.

    >>> binary_from_array(np.array(["yes"]))
    b'\\x03\\x00\\x00\\x00yes'
    """
    if array.dtype in _NUMBER_TYPES:
        return array.tobytes()
    elements = [_as_bytes(value) for value in array.flat]
    return b"".join(part for each in elements for part in (LENGTH_PREFIX.pack(len(each)), each))


def json_from_array(array: Array) -> Any:
    """Prepare an array for orjson. Bytes that are not UTF-8 become `{"b64": ...}`.

    >>> json_from_array(np.array([b"yes", b"\\xff"], object))
    ['yes', {'b64': '/w=='}]
    """
    if datatype_of(array) != "BYTES":
        return np.ascontiguousarray(array) if array.ndim else array[()]
    return (
        _array_of_elements([_text_or_base64(v) for v in array.flat]).reshape(array.shape).tolist()
    )


def _flattened(data: Any, field: str) -> tuple[tuple[int, ...], Sequence[Any]]:
    """Return the shape of nested lists, and their values in row-major order."""
    if type(data) is not list:
        return (), [data]
    shape = [len(data)]
    while data and type(data[0]) is list:
        lengths = {len(row) if type(row) is list else -1 for row in data}
        if len(lengths) > 1:
            found = " and ".join("a value" if n < 0 else f"{n} values" for n in sorted(lengths)[:2])
            raise Refusal(
                400, f"The rows of {field} must have equal lengths, but they have {found}."
            )
        shape.append(len(data[0]))
        data = list(chain.from_iterable(data))
    return tuple(shape), data


def _decode_base64(value: dict[str, Any], field: str) -> bytes:
    """Decode the bytes in `{"b64": ...}`."""
    try:
        return base64.b64decode(value["b64"], validate=True)
    except KeyError, TypeError, binascii.Error:
        raise Refusal(
            400,
            f'{field} must hold texts, or {{"b64": ...}} with valid base64, '
            f"not {quoted_value(value)}.",
        ) from None


def _split_elements(data: memoryview, num: int, field: str) -> Iterator[bytes]:
    """Yield the elements of a binary BYTES tensor."""
    end = 0
    for _ in range(num):
        start = end + LENGTH_PREFIX.size
        if start > len(data):
            break
        end = start + LENGTH_PREFIX.unpack_from(data, end)[0]
        yield bytes(data[start:end])
    else:
        if end == len(data):
            return
    raise Refusal(
        400,
        f"The {len(data)} bytes of {field} do not hold exactly {num} elements. Precede each "
        "element with its length in 4 bytes.",
    )


def _array_of_elements(elements: Sequence[Any]) -> Array:
    array = np.empty(len(elements), object)
    array[:] = elements
    return array


def _as_bytes(value: Any) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode("utf-8", "surrogatepass")


def _text_or_base64(value: Any) -> Any:
    if not isinstance(value, bytes):
        return str(value)
    try:
        return value.decode()
    except UnicodeDecodeError:
        return {"b64": base64.b64encode(value).decode()}
