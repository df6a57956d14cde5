"""Knowledge updates as values and bytes."""

from __future__ import annotations

import json
import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import save

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge import Evidence, KnowledgeUpdate, Packing, UpdateValidation
from coterie.sync.codecs import Int8
from coterie.types import StepContext

ARRAYS = {"trunk.w": torch.arange(6.0).view(2, 3), "counts": torch.tensor([1, 2])}


def update(**changes: object) -> KnowledgeUpdate:
    parts = {
        "teacher": "ann",
        "task": "colours",
        "currency": "parameters",
        "num_steps": 7,
        "arrays": ARRAYS,
        "evidence": Evidence(12.0, -0.5),
        "basis": "abc",
        "classes": ("red", "blue"),
    }
    return KnowledgeUpdate(**{**parts, **changes})  # type: ignore[arg-type]


def test_bytes_round_trip() -> None:
    data = update().to_bytes()
    read = KnowledgeUpdate.from_bytes(data)
    for name in ("teacher", "task", "currency", "num_steps", "evidence", "basis", "classes"):
        assert getattr(read, name) == getattr(update(), name)
    assert read.num_bytes == len(data)
    assert read.arrays.keys() == ARRAYS.keys()
    for name, array in ARRAYS.items():
        assert torch.equal(read.arrays[name], array)


def test_arrays_cannot_be_replaced() -> None:
    with pytest.raises(TypeError):
        update().arrays["more"] = torch.ones(1)  # type: ignore[index]


def test_a_codec_saves_bytes_and_error_feedback_corrects_it() -> None:
    packing = Packing.of(Int8())
    rng = torch.Generator().manual_seed(0)
    wanted = {"trunk.w": torch.randn(4096, generator=rng), "counts": torch.tensor([3])}
    told = update(arrays=wanted)
    plain, packed = len(told.to_bytes()), len(told.to_bytes(packing))
    assert packed < 0.3 * plain
    received, lost = [], None
    for _ in range(64):
        data, lost = told.packed(packing, lost)
        read = KnowledgeUpdate.from_bytes(data, packings=(packing,))
        assert torch.equal(read.arrays["counts"], wanted["counts"])
        received.append(read.arrays["trunk.w"])
    once = (received[0] - wanted["trunk.w"]).norm()
    assert (torch.stack(received).mean(0) - wanted["trunk.w"]).norm() < once / 10
    assert torch.equal(
        received[0],
        Int8().decode(Int8().encode(wanted["trunk.w"], StepContext()), received[0], StepContext()),
    )


def test_an_unknown_codec_is_named() -> None:
    data = update().to_bytes(Packing.of(Int8()))
    with pytest.raises(KnowledgeUpdateError, match=r"The update is compressed with Int8\(\)"):
        KnowledgeUpdate.from_bytes(data)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        (
            {"arrays": {"w": torch.tensor([1.0, math.nan])}},
            r"The array w contains NaN or infinity\. Check the samples",
        ),
        (
            {"arrays": {"w": torch.ones(2, dtype=torch.complex64)}},
            r"The array w has the unsupported dtype torch\.complex64",
        ),
        ({"arrays": {"": torch.ones(2)}}, "The array name '' is invalid"),
        ({"teacher": ""}, "The teacher name '' is invalid"),
        ({"task": "a\nb"}, r"The task name 'a\\nb' is invalid"),
        ({"num_steps": -1}, "It must be a whole number of at least 0"),
        ({"evidence": Evidence(-1.0)}, "The values must be finite, with at least 0 samples"),
        (
            {"evidence": Evidence(1.0, math.inf)},
            "The values must be finite, with at least 0 samples",
        ),
        ({"classes": ("x" * 500,)}, "The class name"),
    ],
)
def test_invalid_updates_are_refused_in_one_line(changes: dict[str, object], words: str) -> None:
    with pytest.raises(KnowledgeUpdateError, match=words) as refusal:
        update(**changes)
    assert "\n" not in str(refusal.value)


def test_updates_over_the_limits_are_refused() -> None:
    with pytest.raises(
        KnowledgeUpdateError, match="The update has 1,000 bytes, above the limit of 10"
    ):
        KnowledgeUpdate.from_bytes(bytes(1000), UpdateValidation(max_bytes=10))
    with pytest.raises(KnowledgeUpdateError, match=r"has the norm .* above the limit of 1"):
        KnowledgeUpdate.from_bytes(update().to_bytes(), UpdateValidation(max_norm=1.0))
    with pytest.raises(
        KnowledgeUpdateError, match="The update from ann has 2 arrays, above the limit of 1"
    ):
        KnowledgeUpdate.from_bytes(update().to_bytes(), UpdateValidation(max_arrays=1))


HEAD = {"teacher": "a", "task": "t", "currency": "c", "num_steps": 1, "num_samples": 1}
GOOD = {**HEAD, "utility": None, "basis": "", "classes": []}


@pytest.mark.parametrize(
    "head",
    [
        HEAD,
        [1],
        {**GOOD, "num_samples": "many"},
        {**GOOD, "num_steps": 1.5},
        {**GOOD, "utility": "good"},
        {**GOOD, "classes": 7},
        {**GOOD, "packing": "Int8()", "shapes": {"w": [1 << 40, 1 << 40]}},
        {**GOOD, "packing": "Int8()", "shapes": {"w": [-1]}},
        {**GOOD, "packing": "Int8()", "shapes": {"w": [3]}},
        {**GOOD, "packing": ["Int8()"], "shapes": {}},
    ],
)
def test_invalid_metadata_is_refused(head: object) -> None:
    data = save({"packed": torch.zeros(2, dtype=torch.uint8)}, {"lesson": json.dumps(head)})
    with pytest.raises(KnowledgeUpdateError):
        KnowledgeUpdate.from_bytes(data, packings=(Packing.of(Int8()),))


@given(st.binary(max_size=64), st.integers(0, 400))
def test_corrupted_bytes_never_raise_other_errors(noise: bytes, at: int) -> None:
    data = update().to_bytes()
    at = min(at, len(data))
    for broken in (noise, data[:at], data[:at] + noise + data[at + len(noise) :]):
        try:
            KnowledgeUpdate.from_bytes(broken)
        except KnowledgeUpdateError as refusal:
            assert "\n" not in str(refusal)  # noqa: PT017
