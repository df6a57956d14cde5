"""An agent that receives its samples trains exactly like one that has the data."""

from __future__ import annotations

import random
from collections import namedtuple
from contextlib import closing, nullcontext
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from coterie.errors import JobError, JoinError, UserCodeError
from coterie.launch.jobs.table_job import table_job
from coterie.tasks.sharing.codec import decode, encode
from coterie.tasks.sharing.loading import LoadedData
from coterie.tasks.sharing.receiver import Receiver, is_remote
from tests.support.shared_data import Link, assert_same_training, build, moved, receiving
from tests.support.shared_datasets import (
    LINEAR,
    Computed,
    job_of,
    task_of,
)


@pytest.mark.slow
@pytest.mark.parametrize("limit_bytes", [1, 1 << 30])
@pytest.mark.parametrize(
    "kind",
    ["tensors", "arrays", "split", "augmented", "rarely", "transformed", "stream", "columns"],
)
def test_datasets_give_the_same_results(tmp_path, kind, limit_bytes):
    assert assert_same_training(job_of(tmp_path, task_of(kind)), tmp_path / "pi", limit_bytes) == []


@pytest.mark.parametrize("kind", ["autoencoder", "prototypes"])
def test_other_tasks_give_the_same_results(tmp_path, kind):
    assert_same_training(job_of(tmp_path, {"kind": kind, **task_of("tensors")}), tmp_path / "pi")


def test_several_tasks_give_the_same_results(tmp_path):
    tasks = {"a": task_of("table"), "b": task_of("table"), "c": task_of("augmented")}
    assert_same_training(job_of(tmp_path, {"trunk": LINEAR, "tasks": tasks}), tmp_path / "pi")


def test_a_table_gives_the_same_results(tmp_path):
    rows = "".join(f"{n * 7 % 31}.5,{'uv'[n % 2]},{'pqr'[n % 3]}\n" for n in range(60))
    (tmp_path / "rows.csv").write_text(f"size,kind,label\n{rows}")
    keys, _ = table_job(tmp_path / "rows.csv", tmp_path, "label", (), None)
    assert_same_training(job_of(tmp_path, keys["task"]), tmp_path / "pi")


def test_augmented_images_give_the_same_results(tmp_path):
    for n, pixels in enumerate(np.random.default_rng(0).integers(0, 255, (30, 9, 9, 3), np.uint8)):
        (folder := tmp_path / "photos" / "ab"[n % 2]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{n}.png")
    task = {"kind": "images", "train": "photos", "classes": ["a", "b"], "size": [8, 8]}
    assert_same_training(job_of(tmp_path, {**task, "flip": True}), tmp_path / "pi")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["tensors", "arrays", "split", "transformed"])
def test_a_local_copy_is_used_only_if_it_is_equal(tmp_path, kind):
    job = job_of(tmp_path, task_of(kind))
    other = moved(job, tmp_path / "pi")
    np.save(tmp_path / "pi/x.npy", x := np.load(tmp_path / "x.npy"))
    with receiving(job):
        assert not is_remote(build(other).task)
    x[1, 0] += 1
    np.save(tmp_path / "pi/x.npy", x)
    assert "on pi differs" in assert_same_training(job, tmp_path / "pi")[0]


class Files:
    def __init__(self, folder, convert=str):
        self.folder, self.convert = folder, convert

    def __len__(self):
        return 200

    def __getitem__(self, index):
        return self.convert((self.folder / f"{index}.txt").read_text())


@pytest.mark.parametrize("label", ["cat", "dog"])
def test_one_changed_file_makes_an_agent_receive_the_samples(tmp_path, label):
    desk, pi = tmp_path / "desk", tmp_path / "pi"
    for folder in (desk, pi):
        folder.mkdir()
        for index in range(200):
            (folder / f"{index}.txt").write_text(label if (folder, index) == (pi, 103) else "cat")
    with closing(Link()) as link:
        link.receiver.warn = (warnings := []).append
        assert link.share(Files(desk), lambda: Files(pi))[103] == "cat"
    assert len(link.requests) == len(warnings) == (label == "dog")
    with closing(Link()) as link, pytest.raises(JoinError) if warnings else nullcontext():
        link.share(Files(desk, Path), lambda: Files(pi, Path))  # These samples cannot be sent.


def test_values_keep_their_types():
    tensors = [torch.eye(3)[:, 1], torch.eye(2)[:1, 0], torch.ones(0, 2), torch.tensor(True)]
    arrays = [np.float64(2), np.array(3, ">i2"), np.eye(2, 3).T, np.array(["é"]), np.ones(0)]
    plain = {(1, "a"): [None, b"\0", "\ud800", float("nan"), 2**70], "tensor": ()}
    value = namedtuple("Sample", "a b c d")(tensors, arrays, plain, torch.ones(2).bfloat16())
    assert repr(decode(encode(value))) == repr(value)


@pytest.fixture
def link():
    with closing(Link()) as made:
        yield made


def test_the_cache_is_not_changed_by_its_readers(link):
    remote = link.share([torch.full((1000,), n) for n in range(9)])
    for index in (0, 1, 0):
        assert remote[index].add_(1)[0] == index + 1
    assert link.requests == [[0], [1]]


def test_an_augmentation_with_its_own_generator_is_not_cached(link):
    rng = np.random.default_rng(0)
    remote = link.share(Computed(lambda index: rng.random()))
    assert remote[0] != remote[0]


@pytest.mark.parametrize("is_reseeded", [False, True])
def test_a_generator_that_rarely_changes_a_sample_is_noticed(link, is_reseeded):
    rng = random.Random(0)

    def get(index):
        if is_reseeded:
            rng.seed(index)
        return index + (rng.random() < 1e-9)

    remote = link.share(Computed(get))
    assert remote[1] == 1
    assert remote.store.varies != is_reseeded


@pytest.mark.parametrize("seed", [None, 3])
@pytest.mark.parametrize(("module", "name"), [(np.random, "default_rng"), (random, "Random")])
def test_a_new_generator_for_each_sample_varies_unless_it_is_seeded(link, module, name, seed):
    remote = link.share(Computed(lambda at: at + (getattr(module, name)(seed).random() < 1e-9)))
    assert remote[1] == 1
    assert remote.store.varies == (seed is None)


def test_objects_that_cannot_be_sent_need_a_local_copy(link):
    with pytest.raises(JoinError, match=r"missing.npy.*type object, which cannot be sent"):
        link.share(own := [object()])
    link.receiver = Receiver("pi", link.cache, pytest.fail)
    assert link.share(own, lambda: own) is own


def test_a_broken_sample_is_reported(link):
    with pytest.raises(UserCodeError, match=r"could not send .*ZeroDivisionError"):
        link.share(Computed(lambda index: 1 / (index - 1)))[1]


def test_a_source_that_restarts_with_other_data_is_refused(link):
    remote = link.share([1, 2])
    link.source.load(remote.store.address["key"], lambda: LoadedData([[1, 3]]))
    with pytest.raises(UserCodeError, match="changed during the run"):
        remote[1]


def test_a_script_can_read_but_not_change_or_replace_a_dataset(link):
    remote = link.share(Computed(str, 3))
    assert (list(remote), remote[-1], remote.classes) == (["0", "1", "2"], "2", ("a", "b", "c"))
    with pytest.raises(JobError, match="cannot set `transform`"):
        remote.transform = abs
    with pytest.raises(JobError, match="twice"):
        link.share([4])
