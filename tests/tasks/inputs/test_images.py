"""An image is decoded once, and the cache never changes a sample."""

import errno
import json
import os
import shutil
import stat
import threading
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image

from coterie.config.images_spec import ImagesSpec
from coterie.data.pretrained import model_cache
from coterie.data.samples import image_cache
from coterie.errors import CheckpointError, JobError
from coterie.machine.files import cache_space
from coterie.rounds.agents.runtime.raised_error import describe_raised
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData, CheckpointWriter
from coterie.tasks import images
from coterie.tasks.inputs import resized_images
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.support.image_jobs import run

NUM_TRAIN = 12
ENTRY_BYTES = 4096


@pytest.fixture(autouse=True)
def decoded(tmp_path, monkeypatch):
    """Write photos that do not fit in memory, and list the threads that decode one."""
    monkeypatch.chdir(tmp_path)
    for module in (model_cache, image_cache, cache_space):
        monkeypatch.setattr(module, "cache_folder", lambda: tmp_path / "cache")
    monkeypatch.setattr(resized_images, "MAX_MEMORY_BYTES", 0)
    monkeypatch.setattr(image_cache, "RESERVE_BYTES", 0)
    for number in range(NUM_TRAIN):
        write_photo(f"photos/{'ab'[number % 2]}/{number}.bmp", number)
    threads = []
    plain = resized_images.decode_image

    def decode(content, **options):
        threads.append(threading.current_thread().name)
        return plain(content, **options)

    monkeypatch.setattr(resized_images, "decode_image", decode)
    return threads


def write_photo(path, seed):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.random.default_rng(seed).integers(0, 256, (20, 30, 3), np.uint8)).save(path)


def task_of(folder="photos", **keys):
    keys = {"size": [8, 12], "jitter": 0.0, "mean": [0.4, 0.5, 0.6], "std": [0.2]} | keys
    spec = ImagesSpec(train=folder, test=folder, classes=["a", "b"], **keys)
    return images.images_task("photos", spec, ".")


def epoch(task):
    return task.fetch(range(NUM_TRAIN)).data[0]


def entries():
    return sorted(Path("cache/images").glob("*/*/*"))


def test_later_epochs_runs_and_copies_of_the_folder_decode_nothing(decoded):
    task = task_of()
    first = epoch(task)
    shutil.copytree("photos", "copy")
    assert all(torch.equal(epoch(each), first) for each in (task, task_of(), task_of("copy")))
    assert len(decoded) == NUM_TRAIN
    assert epoch(task_of(size=[12, 8])).shape == (NUM_TRAIN, 3, 12, 8)
    assert len(decoded) == 2 * NUM_TRAIN


def test_a_replaced_image_with_the_same_size_and_date_is_decoded_again():
    first = epoch(task_of())
    status = os.stat("photos/a/0.bmp")
    write_photo("photos/a/0.bmp", 99)
    os.utime("photos/a/0.bmp", ns=(status.st_atime_ns, status.st_mtime_ns))
    changed = (epoch(task_of()) != first).flatten(1).any(1)
    assert changed.tolist() == [True] + [False] * (NUM_TRAIN - 1)


def test_damaged_entries_are_replaced(decoded):
    first = epoch(task_of())
    cut, zeroed, swapped, other, *_ = entries()
    cut.write_bytes(cut.read_bytes()[:9])
    zeroed.write_bytes(bytes(zeroed.stat().st_size))
    swapped.write_bytes(other.read_bytes())
    for _ in range(2):
        assert torch.equal(epoch(task_of()), first)
    assert len(decoded) == NUM_TRAIN + 3


def test_the_cache_is_listed_private_and_can_be_cleared_during_a_run():
    task = task_of()
    first = epoch(task)
    (entry,) = json.loads(run("cache", "--json").stdout)["models"]
    assert entry["name"] == "images-8x12"
    assert entry["num_bytes"] > NUM_TRAIN * 3 * 8 * 12
    assert os.name == "nt" or stat.S_IMODE(os.stat("cache/images").st_mode) == 0o700
    run("cache", "clear", "images-8x12")
    assert entries() == []
    assert torch.equal(epoch(task), first)


def test_a_full_cache_drops_other_runs_images_and_then_keeps_what_it_has(decoded, monkeypatch):
    monkeypatch.setattr(image_cache, "DEFAULT_LIMIT_BYTES", 5 * ENTRY_BYTES)
    epoch(task_of(size=[4, 4]))
    for path in entries():
        os.utime(path, (1, 1))
    decoded.clear()
    task = task_of()
    assert torch.equal(epoch(task), epoch(task))
    assert [path.parts[2].split("-")[0] for path in entries()] == ["3x8x12"] * 5
    assert len(decoded) == 2 * NUM_TRAIN - 5
    assert "COTERIE_IMAGE_CACHE" in task.train.pixels.starvation_remedy


@pytest.mark.parametrize("problem", ["full disk", "failing writes", "no folder", "off"])
def test_a_cache_that_cannot_be_written_changes_no_sample(problem, monkeypatch):
    expected = epoch(task_of())
    shutil.rmtree("cache")
    if problem == "full disk":
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100))
    elif problem == "failing writes":
        monkeypatch.setattr(image_cache, "_new_file", lambda _: os.stat("missing"))
    elif problem == "no folder":
        Path("cache").touch()
    else:
        monkeypatch.setenv("COTERIE_IMAGE_CACHE", "off")
    assert torch.equal(epoch(task_of()), expected)
    assert entries() == []


def test_the_cache_leaves_files_for_the_run(monkeypatch):
    monkeypatch.setattr(
        image_cache, "num_free_files", lambda _: image_cache.RESERVE_FILES + 5 - len(entries())
    )
    epoch(task_of())
    assert len(entries()) == 5


def test_a_cache_that_meets_a_quota_gives_room_back_and_writes_no_more(monkeypatch):
    plain = image_cache._new_file
    refused = []

    def new_file(path):
        if len(entries()) < 8:
            return plain(path)
        refused.append(path)
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(image_cache, "_new_file", new_file)
    monkeypatch.setattr(image_cache, "RESERVE_FILES", 3)
    task = task_of()
    assert torch.equal(epoch(task), epoch(task))
    assert (len(entries()), len(refused)) == (5, 1)


def test_a_checkpoint_takes_the_room_of_the_cache(monkeypatch):
    epoch(task_of())
    plain = checkpoint.save

    def save(*arguments):
        if entries():
            raise CheckpointError("No room.") from OSError(errno.EDQUOT, "Disk quota exceeded")
        return plain(*arguments)

    monkeypatch.setattr(checkpoint, "save", save)
    writer = CheckpointWriter(Path.cwd(), num_kept=1)
    writer.add(CheckpointData(20, {"model": b"weights"}, {}))
    assert [(each.path.name, each.error) for each in writer.close()] == [("step-20", "")]


def test_an_unreadable_image_ends_a_run_after_its_steps_are_saved(monkeypatch):
    monkeypatch.setenv("COTERIE_IMAGE_CACHE", "off")
    monkeypatch.setenv("COTERIE_INPUT_WORKERS", "0")
    plain = ModelLearner.start_step

    def step(learner, batch):
        if learner.num_steps == 2:
            os.rename("photos", "away")
        return plain(learner, batch)

    monkeypatch.setattr(ModelLearner, "start_step", step)
    failed = run("train", "photos", "--set", "batch=2", exit_code=1)
    assert "cannot be read" in " ".join(failed.output.split())
    assert Path("runs/photos/checkpoints/step-2").is_dir()


def test_no_other_agent_of_the_machine_takes_over_after_an_unreadable_image():
    task = task_of()
    os.rename("photos", "away")
    with pytest.raises(JobError) as caught:
        ModelLearner(LearnerSetup(task, torch.optim.SGD)).step([0, 1])
    assert describe_raised(caught.value).is_certain_elsewhere


def test_a_lent_machine_keeps_the_images_of_a_queued_job_in_its_workspace(monkeypatch):
    monkeypatch.setenv("COTERIE_JOB_CACHE", os.path.abspath("job"))
    epoch(task_of())
    assert entries() == []
    assert len(list(Path("job/images").glob("*/*/*"))) == NUM_TRAIN


def test_a_wrong_limit_is_refused(monkeypatch):
    monkeypatch.setenv("COTERIE_IMAGE_CACHE", "large")
    with pytest.raises(JobError, match="COTERIE_IMAGE_CACHE is 'large'"):
        task_of()


def test_training_does_not_depend_on_the_workers_or_the_cache(decoded, monkeypatch):
    results = []
    for num_workers in (3, 0, 1):
        monkeypatch.setenv("COTERIE_INPUT_WORKERS", str(num_workers))
        learner = ModelLearner(LearnerSetup(task_of(jitter=0.1, flip=True), torch.optim.SGD))
        batches = [[*range(start, NUM_TRAIN, 2)] for start in (0, 1)]
        learner.inputs.expect(batches)
        results.append([*map(learner.step, batches)])
    assert results[0] == results[1] == results[2]
    assert len(decoded) == NUM_TRAIN
    assert "MainThread" not in decoded


def test_clamping_the_grid_repeats_the_border():
    images_BCHW = torch.rand(4, 3, 5, 7)
    grid = F.affine_grid(images._random_maps(4, 0.4, True), [4, 3, 5, 7], align_corners=False)
    expected = F.grid_sample(images_BCHW, grid, padding_mode="border", align_corners=False)
    assert torch.allclose(images._sample_within_border(images_BCHW, grid), expected, atol=1e-5)
