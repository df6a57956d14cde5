"""Tensors of all types survive the way out and back, as JSON and binary."""

from __future__ import annotations

import numpy as np
import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from coterie.data.samples.arrays import DATATYPES
from coterie.serving.http.response import Refusal
from coterie.serving.http.tensors import (
    array_from_binary,
    array_from_json,
    binary_from_array,
    datatype_of,
    json_from_array,
)

NUMBERS = [dtype for name, dtype in DATATYPES.items() if name != "BYTES"]
SHAPES = arrays.array_shapes(max_dims=3, max_side=4)


def from_binary(data, datatype, shape):
    return array_from_binary(b"{}" + data + b"more", (2, 2 + len(data)), datatype, shape, "data")


@settings(max_examples=50)
@given(st.sampled_from(NUMBERS).flatmap(lambda dtype: arrays.arrays(dtype, SHAPES)))
def test_numbers_are_the_same_after_both_ways(array):
    datatype = datatype_of(array)
    binary = from_binary(binary_from_array(array), datatype, array.shape)
    assert binary.dtype == array.dtype
    np.testing.assert_array_equal(binary, array)
    if np.isfinite(array).all():  # JSON has no other numbers
        text = orjson.dumps(json_from_array(array), option=orjson.OPT_SERIALIZE_NUMPY)
        np.testing.assert_array_equal(array_from_json(orjson.loads(text), datatype, ""), array)


@settings(max_examples=30)
@given(st.lists(st.binary(max_size=9), min_size=1, max_size=5))
def test_bytes_are_the_same_after_both_ways(values):
    array = np.empty(len(values), object)
    array[:] = values
    sent = memoryview(binary_from_array(array))
    assert from_binary(bytes(sent), "BYTES", array.shape).tolist() == values
    received = array_from_json(json_from_array(array), "BYTES", "data").tolist()
    assert [v.encode() if isinstance(v, str) else v for v in received] == values


@pytest.mark.parametrize(
    ("data", "datatype", "message"),
    [
        ([1, True], "INT8", "must hold whole numbers for INT8, but it has True at position 1"),
        ([1.5], "INT8", "must hold whole numbers"),
        ([300], "UINT8", "does not fit into UINT8"),
        ([[1], 2], "FP32", "equal lengths, but they have a value and 1 values"),
        ([{"b64": "?"}], "BYTES", "with valid base64"),
    ],
)
def test_values_of_another_type_are_named(data, datatype, message):
    with pytest.raises(Refusal, match=r"^(The rows of )?data ") as refused:
        array_from_json(data, datatype, "data")
    assert message in str(refused.value)


def test_elements_that_do_not_fill_their_bytes_are_refused():
    with pytest.raises(Refusal, match="exactly 2 elements"):
        from_binary(b"\x01\0\0\0a", "BYTES", (2,))
