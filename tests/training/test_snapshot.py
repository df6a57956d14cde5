"""A member's state survives as bytes and as files."""

from __future__ import annotations

import dataclasses

import pytest
import safetensors.torch
import torch
from torch import nn

from coterie.errors import CheckpointError
from coterie.training.serialization import pack_state, unpack_state
from coterie.training.snapshot import MODEL_FILE, Snapshot, state_file


def snapshot(member: int = 0) -> Snapshot:
    return Snapshot(
        round=7,
        strategy="chain(Reduce())",
        memory=(None, torch.full((2,), float(member)), (torch.zeros(1), None)),
        agreed_N=torch.tensor([1.0, 2.0]),
        weights=nn.Linear(1, 1).state_dict(),
        private={"optimizer": {"state": {0: {"step": torch.tensor(3.0)}}}, "num_steps": member},
    )


def alike(a: Snapshot, b: Snapshot) -> bool:
    """Whether all fields are equal; the order of the weights' names is no part of them."""
    ordered = [
        dataclasses.replace(one, weights={name: one.weights[name] for name in sorted(one.weights)})
        for one in (a, b)
    ]
    return pack_state(vars(ordered[0])) == pack_state(vars(ordered[1]))


def test_bytes_hold_all_of_it() -> None:
    original = snapshot(4)
    restored = Snapshot(**unpack_state(pack_state(vars(original))))
    assert alike(original, restored)
    assert torch.equal(restored.memory[1], original.memory[1])
    assert restored.private["num_steps"] == 4


def test_files_hold_all_of_it() -> None:
    original = snapshot(4)
    assert alike(original, Snapshot.from_files(original.files("a"), "a"))


def test_the_model_is_a_plain_file_that_torch_users_load() -> None:
    original = snapshot()
    model = nn.Linear(1, 1)
    model.load_state_dict(safetensors.torch.load(original.files("a")[MODEL_FILE]))
    assert torch.equal(model.weight, original.weights["weight"])


def test_each_member_reads_its_own_state_and_a_new_one_the_first() -> None:
    files = {**snapshot(2).files("b"), **snapshot(1).files("a")}
    numbers = {m: Snapshot.from_files(files, m).private["num_steps"] for m in ("a", "b", "z")}
    assert numbers == {"a": 1, "b": 2, "z": 1}


@pytest.mark.parametrize("missing", [MODEL_FILE, state_file("a")])
def test_a_checkpoint_without_a_part_is_refused(missing: str) -> None:
    files = {name: data for name, data in snapshot().files("a").items() if name != missing}
    with pytest.raises(CheckpointError, match=r"needs model\.safetensors and a state file, but"):
        Snapshot.from_files(files, "a")


def test_garbage_in_place_of_weights_is_refused() -> None:
    files = {**snapshot().files("a"), MODEL_FILE: b"garbage"}
    with pytest.raises(CheckpointError, match=r"Cannot read the weights in model\.safetensors"):
        Snapshot.from_files(files, "a")
