"""Values become the array that an input asks for, or are refused; never transposed."""

from __future__ import annotations

import numpy as np
import pytest

from coterie.data.samples.arrays import TensorSpec, fit_array
from coterie.errors import JobError

IMAGE = TensorSpec("input", "FP32", (-1, 3, 4, 4))


@pytest.mark.parametrize(
    ("shape", "wanted", "found"),
    [
        ((5, 3, 4, 4), (3, 4, 4), (5, 3, 4, 4)),
        ((3, 4, 4), (3, 4, 4), (1, 3, 4, 4)),
        ((5, 48), (3, 4, 4), (5, 3, 4, 4)),
        ((5, 4, 4), (1, 4, 4), (5, 1, 4, 4)),
        ((5, 4, 4), (1, -1, -1), (5, 1, 4, 4)),
        ((5, 1, 4, 4), (16,), None),
        ((5, 4, 4, 3), (3, 4, 4), None),
        ((7,), (1,), (7, 1)),
        ((7,), (-1,), (1, 7)),
    ],
)
def test_shapes(shape, wanted, found):
    spec = TensorSpec("input", "FP32", (-1, *wanted))
    if found is None:
        with pytest.raises(JobError, match="needs samples of shape"):
            fit_array(np.zeros(shape), spec)
    else:
        assert fit_array(np.zeros(shape), spec).shape == found


def test_datatypes():
    whole = TensorSpec("input", "INT8", (-1, 2))
    assert fit_array([[1.0, 2.0]], whole).dtype == np.int8
    for values in ([[1.5, 2.0]], [[1, 200]], [["1", "2"]], [[1, 2], [3]], []):
        with pytest.raises(JobError):
            fit_array(values, whole)


def test_an_image_with_a_channel_axis_is_not_split_into_rows():
    images = TensorSpec("input", "BYTES", (-1,), "image")
    for shape, expected in [((8, 6, 1), (8, 6)), ((3, 6, 3), (3, 6, 3)), ((1, 8, 6, 1), (8, 6))]:
        assert [each.shape for each in fit_array(np.zeros(shape, np.uint8), images)] == [expected]


def test_texts_and_pixels():
    texts = TensorSpec("input", "BYTES", (-1,), "text")
    assert fit_array(["one", "two"], texts).tolist() == ["one", "two"]
    with pytest.raises(JobError, match="needs texts"):
        fit_array([1, 2], texts)
    images = TensorSpec("input", "BYTES", (-1,), "image")
    pixels = np.zeros((2, 8, 8, 3), np.uint8)
    assert [each.shape for each in fit_array(pixels, images)] == [(8, 8, 3)] * 2
    assert [each.shape for each in fit_array(pixels[0], images)] == [(8, 8, 3)]
