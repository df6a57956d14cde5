"""A sample crosses the link once, in a compact form, and stays private on the other machine."""

from __future__ import annotations

import errno
import io
import queue
import shutil
import stat
import sys
import threading
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import psutil
import pytest
import torch
from PIL import Image
from torch.utils.data import DataLoader

from coterie.cluster.offers.offer import RunOffer
from coterie.data.pretrained.model_cache import cached_models
from coterie.errors import Aborted, CoterieError, JobError, UserCodeError
from coterie.machine.files import append_file
from coterie.tasks.building.kinds import load_task_data
from coterie.tasks.inputs.workers import ThreadWorkers, reads_in_threads
from coterie.tasks.sharing import cache, disk
from coterie.tasks.sharing.codec import encode
from coterie.tasks.sharing.link import FIRST_WINDOW
from coterie.tasks.sharing.loading import loading_with
from coterie.tasks.sharing.packing import HEADER, pack, unpack
from coterie.tasks.sharing.storage import ENTRY_BYTES
from tests.support.fetch_channel import use_cache
from tests.support.shared_data import Link, build, moved
from tests.support.shared_datasets import Computed, job_of, task_of

NUM = 100
SAMPLE_BYTES = len(encode(bytes(1000)))
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="It reads /proc, or forks.")


def numbered(changed=()):
    """Return a dataset on "disk", of which a description reads only 64 samples."""
    return Computed(lambda index: bytes([index + 100 * (index in changed)]) * 1000, NUM)


def read_epochs(remote, num_epochs, dataset=None):
    dataset = dataset or numbered()
    for epoch in range(num_epochs):
        for batch in np.random.default_rng(epoch).permutation(NUM).reshape(-1, 10).tolist():
            assert remote.__getitems__(batch) == [dataset[index] for index in batch]


def photo(height, width, channels=3):
    rows, columns, planes = np.ogrid[:height, :width, :channels]
    noise = np.random.default_rng(0).integers(0, 4, (height, width, channels))
    return (3 * rows + 2 * columns + 40 * planes + noise).astype(np.uint8)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """A machine with its own cache, on a local disk whose free space a test can change."""
    use_cache(tmp_path / "cache", monkeypatch)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    made = SimpleNamespace(free=1e12, total=1e12, folder=tmp_path / "cache/coterie/samples")
    made.mounts = [SimpleNamespace(mountpoint=tmp_path.anchor, fstype="ext4")]
    monkeypatch.setattr(shutil, "disk_usage", lambda path: made)
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: made.mounts)
    with ExitStack() as links:
        made.link = lambda *given, **named: links.enter_context(closing(Link(*given, **named)))
        yield made


@pytest.mark.parametrize(
    "image",
    [
        torch.from_numpy(photo(64, 64)).permute(2, 0, 1),
        torch.from_numpy(photo(91, 93, 1)).permute(2, 0, 1),
        photo(53, 59),
    ],
)
def test_an_image_is_packed_without_loss(image):
    sample = encode({"before": torch.ones(3), "image": image, "after": b"label"})
    assert len(packed := pack(sample)) < 0.7 * len(sample)
    assert unpack(packed) == sample


def test_other_samples_are_not_packed():
    noise = np.random.default_rng(0).integers(0, 256, (3, 64, 64), np.uint8)
    others = [noise, torch.zeros(3, 64, 64), photo(8, 8), '"torch.uint8"' * 1000]
    assert [pack(encode(each)) for each in others] == [None] * 4


def test_an_invalid_image_is_refused_before_it_takes_memory():
    packed = pack(encode(photo(64, 64)))
    huge = HEADER.pack(0, 0, 1 << 20, 1 << 20, 1 << 20) + bytes(1000)
    for invalid in (huge, packed[:-2], packed[:10], packed + bytes(2)):
        with pytest.raises(JobError, match="image is invalid"):
            unpack(invalid)


def test_only_the_pixels_of_a_photo_cross_the_link(machine, tmp_path):
    thumbnail = io.BytesIO()
    Image.fromarray(photo(16, 16)).save(thumbnail, "JPEG")
    exif = Image.Exif()
    exif.get_ifd(0x8825).update({2: (48.0, 51.0, 29.0), 18: "CANARY-place"})
    for number in range(10):
        (folder := tmp_path / "photos" / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
        path = folder / f"CANARY-name-{number}.jpg"
        image = Image.fromarray(photo(70 + number, 80))
        image.save(path, exif=exif.tobytes() + thumbnail.getvalue(), comment="CANARY-comment")
    secrets = [b"CANARY", b"Exif", b"JFIF", thumbnail.getvalue()[-40:]]
    assert all(secret in path.read_bytes() for secret in secrets)
    task = {"kind": "images", "train": "photos", "classes": ["a", "b"], "size": [64, 64]}
    job, link = job_of(tmp_path, task), machine.link()
    with loading_with(link.source.load):
        load_task_data(job)
    with loading_with(link.receiver.load):
        remote = build(moved(job, tmp_path / "pi")).task
    local = build(job).task
    pairs = ((remote.train.pixels, local.train.pixels), (remote.test.pixels, local.test.pixels))
    for received, own in pairs:
        assert [encode(each) for each in received] == [encode(own[n]) for n in range(len(own))]
    assert not any(secret in response for secret in secrets for response in link.responses)
    assert link.sample_bytes < 0.7 * 10 * 3 * 64 * 64


def test_ten_epochs_beyond_the_memory_send_one_copy(machine):
    link = machine.link(30_000)
    read_epochs(link.share(numbered()), 10)
    assert link.sample_bytes == NUM * SAMPLE_BYTES
    assert link.cache.storage.memory_bytes <= 15_000


@pytest.mark.slow
@pytest.mark.parametrize("problem", ["full", "failing", "tmpfs", "read-only"])
def test_without_a_disk_the_cache_only_shrinks_and_keeps_what_it_has(machine, monkeypatch, problem):
    def fail(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    if problem == "full":
        machine.free = append_file.MAX_RESERVE_BYTES + 100
    elif problem == "failing":
        monkeypatch.setattr(append_file.AppendFile, "_write", fail)
    elif problem == "tmpfs":
        machine.mounts[0].fstype = "tmpfs"
    else:
        monkeypatch.setattr("tempfile.TemporaryFile", fail)
    limit_bytes = 60 * (SAMPLE_BYTES + ENTRY_BYTES)
    link = machine.link(limit_bytes)
    read_epochs(link.share(numbered()), 5)
    held = {index for request in link.requests[:3] for index in request}
    assert held.isdisjoint(index for request in link.requests[3:] for index in request)
    assert link.sample_bytes > 2 * NUM * SAMPLE_BYTES
    assert link.cache.storage.memory_bytes <= limit_bytes


def test_a_disk_that_fills_up_keeps_what_it_has(machine):
    link = machine.link(1)
    remote = link.share(numbered())
    remote.__getitems__(range(50))
    machine.free = 0
    read_epochs(remote, 2)
    assert link.sample_bytes == (50 + 2 * 50) * SAMPLE_BYTES


@needs_linux
def test_spilled_samples_have_no_name_and_end_with_the_run(machine):
    def open_files():
        links = [path for path in Path("/proc/self/fd").iterdir() if path.exists()]
        return [path.stat() for path in links if path.readlink().is_relative_to(machine.folder)]

    link = machine.link(1)
    read_epochs(link.share(numbered()), 1)
    (file,) = open_files()
    assert file.st_size > NUM * SAMPLE_BYTES
    assert (file.st_nlink, stat.S_IMODE(file.st_mode)) == (0, 0o600)
    link.close()
    assert open_files() == cached_models() == [*machine.folder.iterdir()] == []


@needs_linux
def test_forked_workers_share_the_samples_on_disk(machine):
    link = machine.link()
    remote = link.share(numbered())
    loader = DataLoader(remote, 10, num_workers=2, collate_fn=list, multiprocessing_context="fork")
    assert [sample for batch in loader for sample in batch] == [numbered()[n] for n in range(NUM)]
    read_epochs(remote, 1)
    assert link.requests == []


def run_keeping(machine, dataset):
    """Read a dataset in a run that may keep it, and return the number of samples that were sent."""
    with closing(machine.link(keeps_samples=True)) as link:
        read_epochs(link.share(dataset), 2, dataset)
        return link.sample_bytes / SAMPLE_BYTES


def test_kept_samples_are_reused_only_if_the_source_confirms_them(machine):
    assert run_keeping(machine, numbered()) == NUM
    assert run_keeping(machine, numbered()) == 0
    assert run_keeping(machine, numbered(changed=[2])) == 1  # No description reads this sample.
    assert run_keeping(machine, numbered(changed=[2])) == 0
    link = machine.link()
    read_epochs(link.share(numbered()), 1)
    assert link.sample_bytes == NUM * SAMPLE_BYTES


def test_damaged_samples_are_sent_again(machine):
    run_keeping(machine, numbered())
    (path,) = machine.folder.glob("*/samples.bin")
    content = bytearray(path.read_bytes()[:-1])
    content[500] ^= 1
    path.write_bytes(content)
    assert run_keeping(machine, numbered()) == 2
    path.write_bytes(b"\xff" * 100)
    assert run_keeping(machine, numbered()) == NUM
    assert run_keeping(machine, numbered()) == 0


def test_kept_samples_are_private_and_in_the_cache(machine):
    with closing(machine.link(keeps_samples=True)) as link:
        read_epochs(link.share(numbered()), 1)
        assert run_keeping(machine, numbered()) == NUM  # a second agent on this machine
        (entry,) = cached_models()
        with pytest.raises(CoterieError, match="cannot be removed"):
            entry.remove()
    (entry,) = cached_models()
    assert entry.name == "samples/shared_dataset('data')"
    if sys.platform != "win32":
        paths = [machine.folder, *entry.folders, *machine.folder.glob("*/samples.bin")]
        assert {path.stat().st_mode & 0o077 for path in paths} == {0}
    entry.remove()
    assert [*machine.folder.glob("*/*")] == []


def test_kept_samples_have_a_size_limit(machine, monkeypatch):
    monkeypatch.setattr(disk, "MAX_KEPT_BYTES", limit_bytes := 60 * SAMPLE_BYTES)
    for dataset in (numbered(), numbered(changed=[0])):  # The second one replaces the first.
        assert run_keeping(machine, dataset) == NUM
        assert run_keeping(machine, dataset) == 50
        assert cached_models()[0].num_bytes <= limit_bytes


def test_several_requests_are_in_flight_and_an_urgent_one_overtakes_them(machine, monkeypatch):
    monkeypatch.setattr(cache, "REQUEST_BYTES", 5 * (SAMPLE_BYTES + ENTRY_BYTES))
    link, arrived, gate = machine.link(), queue.Queue(), threading.Event()
    remote = link.share(numbered())

    def hold_back(request):
        if request["is_prefetch"]:
            arrived.put(request)
            assert gate.wait(60)

    link.before_response = hold_back
    link.cache.plan([(remote.store, list(range(NUM)))])
    for _ in range(FIRST_WINDOW):
        arrived.get(timeout=60)
    assert remote[NUM - 1] == numbered()[NUM - 1]
    assert link.requests[FIRST_WINDOW][-1] == NUM - 1
    assert not link.cache.holds(remote.store, [0])
    gate.set()
    read_epochs(remote, 1)
    assert link.sample_bytes == NUM * SAMPLE_BYTES


def test_a_broken_sample_fails_only_the_batch_that_has_it(machine):
    link, arrived, gate = machine.link(), threading.Event(), threading.Event()
    remote = link.share(Computed(lambda index: 1 / (index - 1)))
    link.before_response = lambda request: (arrived.set(), gate.wait(60))
    link.cache.plan([(remote.store, [0]), (remote.store, [1])])
    assert arrived.wait(60)
    link.cache.wait(remote.store, [0], check=gate.set)
    assert remote[0] == -1
    with pytest.raises(UserCodeError, match="ZeroDivisionError"):
        remote[1]


def test_workers_read_ahead_without_stopping_the_clock(machine):
    link = machine.link(1)
    remote = link.share(numbered())
    assert reads_in_threads(remote)
    with closing(ThreadWorkers(remote, list, 4)) as workers:
        batches = [workers.submit(range(NUM)) for _ in range(3)]
        assert all(each.result() == [numbered()[n] for n in range(NUM)] for each in batches)
    assert (link.sample_bytes, link.cache.waited_s) == (NUM * SAMPLE_BYTES, 0)


def test_a_worker_never_draws_samples_that_turn_out_to_vary(machine):
    link = machine.link()
    remote = link.share(Computed(lambda index: torch.rand(1) if index == 1 else torch.ones(1)))
    with closing(ThreadWorkers(remote, list, 1)) as workers, pytest.raises(Aborted):
        workers.submit([1]).result()
    assert link.requests == [[1]]
    assert not reads_in_threads(remote)
    assert remote[1] != remote[1]


@pytest.mark.parametrize(
    ("keeps", "offered", "told"),
    [(False, "delete when the run ends", "disappear"), (True, "keep after", "coterie cache clear")],
)
def test_both_sides_are_told_what_happens_to_samples(
    machine, tmp_path, capsys, keeps, offered, told
):
    job = job_of(tmp_path, task_of("tensors"))
    job = job.model_copy(update={"share_data": True, "keep_samples": keeps})
    assert offered in RunOffer.of(job).describe()[-1]
    machine.link(keeps_samples=keeps).share(numbered())
    assert told in capsys.readouterr().out
