"""Checkpoints of split models are stored by shard, and those of whole models can be split."""

from __future__ import annotations

import functools
import json
import shutil
import tracemalloc
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import coterie
from coterie.data.pretrained.weights_files import BLOCK_BYTES, TensorFiles
from coterie.errors import CheckpointError
from coterie.launch.result import RunResult
from coterie.runs.checkpoints import best_weights, checkpoint
from coterie.training.sharded_state import ShardedState, trained_tensors
from coterie.training.snapshot import Snapshot

WEIGHTS = {
    "a": torch.arange(3).bfloat16(),
    "b": torch.arange(12.0).view(3, 4).T,
    "scalar": torch.tensor(2.0),
    "empty": torch.ones(0, 2),
}
OPTIMIZER = {"step": torch.tensor(7.0), "exp_avg": torch.ones(4, 3), "count": 3, "unused": None}


def two_shards(run: Path) -> ShardedState:
    state = ShardedState.create(run)
    state.trainer = {"param_group": {"betas": (0.9, 0.99)}, "other_param_groups": []}
    for number, (name, weight) in enumerate(WEIGHTS.items()):
        state.add_weight(number // 2, name, weight)
    for key, value in OPTIMIZER.items():
        state.add_optimizer_value("b", key, value)
    return state


def read_all(tensors: TensorFiles) -> dict[str, torch.Tensor]:
    return {name: tensors.read(name) for name in tensors.index}


def optimizer_state(state: ShardedState, name: str) -> dict[str, object]:
    return {key: state.optimizer_value(name, key) for key in state.optimizer_keys(name)}


def test_a_state_is_restored_even_after_its_checkpoint_was_pruned(tmp_path):
    folder = checkpoint.save(tmp_path, 7, two_shards(tmp_path).files(), {})
    assert checkpoint.is_sharded(folder)
    assert json.loads((folder / "meta.json").read_text())["format"] == "coterie checkpoint 2"
    assert load_file(folder / "shards/model-0.safetensors").keys() == {"a", "b"}
    torch.testing.assert_close(RunResult(tmp_path, 0, {}).weights(), WEIGHTS)
    state = ShardedState.open(folder)
    shutil.rmtree(folder)
    torch.testing.assert_close(read_all(state.weights), WEIGHTS)
    torch.testing.assert_close(state.weights.read("b", slice(1, 9)), WEIGHTS["b"][1:])
    torch.testing.assert_close(optimizer_state(state, "b"), OPTIMIZER)
    assert state.trainer == {"param_group": {"betas": (0.9, 0.99)}, "other_param_groups": []}


def test_a_run_that_needs_whole_files_does_not_resume_without_them(tmp_path):
    checkpoint.save(tmp_path, 7, two_shards(tmp_path).files(), {})
    with pytest.raises(CheckpointError, match="holds a split model"):
        checkpoint.load_resumable(tmp_path)


def test_the_best_weights_are_one_ordinary_file(tmp_path):
    score = best_weights.BestScore("test_loss", 1.0, True, {"test_loss": 1.0}, 7, 1.0)
    data = two_shards(tmp_path).weights_file(score.to_metadata())
    assert best_weights.keep_if_better(tmp_path, "best.safetensors", data) == score
    torch.testing.assert_close(load_file(tmp_path / "best.safetensors"), WEIGHTS)


def test_a_damaged_shard_is_never_used(tmp_path):
    for step in (1, 2):
        folder = checkpoint.save(tmp_path, step, two_shards(tmp_path).files(), {})
    shard = folder / "shards/model-1.safetensors"
    shard.write_bytes(shard.read_bytes()[:-1] + b"x")
    assert checkpoint.load_resumable(tmp_path, reads_files=False)[0].step == 1
    torch.testing.assert_close(read_all(trained_tensors(tmp_path, "latest")), WEIGHTS)
    with pytest.raises(CheckpointError, match="is damaged"):
        trained_tensors(tmp_path, 2)


def test_saving_and_verifying_hold_only_blocks_in_memory(tmp_path):
    state = ShardedState.create(tmp_path)
    state.add_weight(0, "large", torch.zeros(8 * BLOCK_BYTES, dtype=torch.uint8))
    tracemalloc.start()
    checkpoint.load(checkpoint.save(tmp_path, 1, state.files(), {}))
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 3 * BLOCK_BYTES


def test_a_checkpoint_of_a_whole_model_is_read_by_parameter(tmp_path):
    def model():
        return nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2))

    pairs = torch.utils.data.TensorDataset(torch.eye(8, 2), torch.arange(8) % 2)
    task = coterie.Supervised("eye", model, pairs, pairs)
    adam = functools.partial(torch.optim.AdamW, lr=0.1)
    run = coterie.train(task, adam, 4, {"steps": 3}, runs=tmp_path, show=lambda event: None)
    saved = checkpoint.load(run.folder)
    assert json.loads((saved.folder / "meta.json").read_text())["format"] == "coterie checkpoint 1"
    state, whole = ShardedState.open(saved.folder), Snapshot.from_files(saved.files, "")
    assert (state.trainer["num_steps"], state.trainer["param_group"]["lr"]) == (3, 0.1)
    for number, name in enumerate(["1.weight", "1.bias"]):
        expected = whole.private["optimizer"]["state"][number]
        torch.testing.assert_close(optimizer_state(state, name), expected)
        torch.testing.assert_close(state.weights.read(name), whole.weights[name])


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda data: data[:-1], "truncated"),
        (lambda data: b"a pointer of Git LFS", "no header"),
        (lambda data: data.replace(b"[4]", b"[3]"), "does not match"),
        (lambda data: data.replace(b"F32", b"F12"), "unsupported type"),
    ],
)
def test_an_invalid_file_is_refused(tmp_path, damage, message):
    save_file({"w": torch.ones(4)}, path := tmp_path / "model.safetensors")
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(CheckpointError, match=message):
        TensorFiles.open([path]).read("w")
