"""A user's dataset gets worker processes only while they cannot change its batches."""

import collections
import dataclasses
import functools
import itertools
import logging
import multiprocessing
import os
import pathlib
import random
import signal
import socket
import sqlite3
import sys
import threading
import time
import zipfile

import numpy as np
import psutil
import pytest
import torch
from torch.utils.data import ConcatDataset, Subset, default_collate

from coterie.errors import JobError
from coterie.machine.processes import isolated_fork, written_pages
from coterie.machine.processes.parent_process import is_alive
from coterie.tasks.datasets.passes import Streamed, Transformed, seeded_rng
from coterie.tasks.datasets.samples import gather
from coterie.tasks.inputs import pipeline, workers
from coterie.tasks.inputs.processes import forks, process_workers, refusals
from coterie.tasks.inputs.processes.packing import is_same, pack
from coterie.tasks.inputs.processes.state_watch import StateWatch, global_random_state

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="Only Linux forks workers."),
    pytest.mark.processes,
]

NUM_SAMPLES = 24
EPOCH = [[n + 1, n] for n in range(0, NUM_SAMPLES, 2)]
BATCHES = EPOCH * 2
LARGE = 1 << 18
TEST_PID = os.getpid()
SCALE = 1
NUM_STEPS = 0
NUM_READS = 0


class Samples:
    """Computes a sample with a function of itself and the index."""

    offset = 0

    def __init__(self, read, **attributes):
        self.read = read
        vars(self).update(attributes)

    def __len__(self):
        return NUM_SAMPLES

    def __getitem__(self, index):
        return self.read(self, index)


@dataclasses.dataclass
class Case:
    dataset: object
    refusal: str = ""  # a part of it; without one, workers deliver most batches
    collate: object = default_collate
    before_step: object = lambda step: None
    effects: object = lambda: None


def is_worker():
    return os.getpid() != TEST_PID


def changed_at(steps, dataset, change, refusal=""):
    return Case(dataset, refusal, before_step=lambda step: step in steps and change(dataset))


def changed_item(values, place, read=lambda self, i: float(self.values[self.place]) + i):
    def change(dataset):
        dataset.values[place] += 1

    return changed_at([5, 12], Samples(read, values=values, place=place), change)


def count(self, index):
    self.num_reads += 1
    return index


def counter(_):
    dataset = Samples(count, num_reads=0)
    return Case(dataset, "`Samples.num_reads`", effects=lambda: dataset.num_reads)


def global_counter(_):
    def read(self, index):
        global NUM_READS
        NUM_READS += 1
        return index

    first = NUM_READS
    return Case(Samples(read), "`NUM_READS`", effects=lambda: NUM_READS - first)


def shared_counter(_):
    def read(self, index):
        self.total += 1
        return index

    dataset = Samples(read, total=torch.zeros(()).share_memory_())
    return Case(dataset, "shared memory", effects=dataset.total.item)


def changed_in_place(_):
    def read(self, index):
        self.rows[index, 5000] += 1
        return self.rows[index, 5000]

    dataset = Samples(read, rows=np.zeros((NUM_SAMPLES, 10_000)))
    return Case(dataset, "`Samples.rows`", effects=dataset.rows.sum)


def global_scale(_):
    def before_step(step):
        global SCALE, NUM_STEPS
        SCALE = 1 + step // 9
        NUM_STEPS += 1  # The dataset does not use this one.

    return Case(Samples(lambda self, i: i * SCALE), before_step=before_step)


def class_attribute(_):
    class Own(Samples):
        offset = 0

    return changed_at(
        [7], Own(lambda self, i: i + self.offset), lambda _: setattr(Own, "offset", 5)
    )


def closure(_):
    scale = 1

    def change(_):
        nonlocal scale
        scale += 1

    return changed_at([7], Samples(lambda self, i: i * scale), change)


def hidden_by_a_fork(_):
    def change(dataset):
        dataset.values[LARGE // 2] += 1
        others.append(isolated_fork.IsolatedFork(lambda connection, _: connection.recv(1)))

    others = []
    case = changed_at(
        [7], Samples(lambda s, i: s.values[LARGE // 2], values=np.ones(LARGE)), change
    )
    return dataclasses.replace(case, effects=lambda: others.pop().wait())


def open_file(folder, read=lambda self, i: (self.file.seek(i * 1000), self.file.read(1)[0])):
    (folder / "bytes").write_bytes(
        bytes(n // 1000 if n % 1000 == 0 else n % 251 for n in range(24_000))
    )
    file = (folder / "bytes").open("rb", buffering=0)
    return Case(Samples(read, file=file), effects=file.close)


def file_in_order(folder):
    case = open_file(folder, lambda self, i: self.file.read(1)[0])
    return dataclasses.replace(case, refusal="different batches")


def open_zip(folder):
    with zipfile.ZipFile(folder / "a.zip", "w") as archive:
        for index in range(NUM_SAMPLES):
            archive.writestr(str(index), bytes([index]) * 9000)
    archive = zipfile.ZipFile(folder / "a.zip")
    return Case(Samples(lambda s, i: s.archive.read(str(i))[-1], archive=archive))


def paths(folder):
    for index in range(NUM_SAMPLES):
        (folder / str(index)).write_text(str(index))
    files = [pathlib.Path(folder, str(index)) for index in range(NUM_SAMPLES)]
    return Case(Samples(lambda self, i: self.files[i].read_text(), files=files))


def mapped_file(folder):
    np.save(folder / "a.npy", np.arange(LARGE))
    return Case(Samples(lambda s, i: s.rows[i], rows=np.load(folder / "a.npy", mmap_mode="r")))


def database(folder):
    connection = sqlite3.connect(folder / "a.db", isolation_level=None)
    connection.executescript(
        "pragma synchronous = off; create table t (x); insert into t values (1)"
    )
    dataset = Samples(
        lambda s, i: s.cursor.execute("select x + ? from t", [i]).fetchone(),
        cursor=connection.cursor(),
    )
    case = changed_at([7], dataset, lambda _: connection.execute("update t set x = 2"))
    return dataclasses.replace(case, effects=connection.close)


def written_files(folder):
    def read(self, index):
        with (folder / "log").open("a") as file:
            return file.write(f"{index} ")

    return Case(Samples(read), "writes to files", effects=(folder / "log").read_text)


def open_log(folder):
    file = (folder / "log").open("w")
    dataset = Samples(lambda self, i: self.file.write(f"{i} "), file=file)
    return Case(
        dataset, "`Samples.file`", effects=lambda: (file.close(), (folder / "log").read_text())
    )


def logger(folder):
    own = logging.Logger("own")
    own.addHandler(handler := logging.FileHandler(folder / "log"))
    dataset = Samples(lambda self, i: own.warning(i) or i)
    return Case(dataset, "prints", effects=lambda: (handler.close(), (folder / "log").read_text()))


def open_socket(_):
    near, far = socket.socketpair()

    def effects():
        with near, far:
            return far.recv(1000)

    return Case(Samples(lambda self, i: near.send(bytes([i]))), "prints", effects=effects)


def own_classes(_):
    Pair = collections.namedtuple("Pair", "inputs names")

    @dataclasses.dataclass
    class Own:
        pair: Pair
        extra: dict

    def collate(samples):
        values = torch.tensor([samples, samples], dtype=torch.bfloat16)
        extra = collections.OrderedDict(array=np.array(samples), empty=torch.empty(0, 2))
        return Own(Pair(values.T, tuple(map(str, samples))), extra)

    return Case(Samples(lambda self, i: i), collate=collate)


class Forgetful(collections.UserDict):
    def __getstate__(self):
        return self.data

    def __setstate__(self, data):
        self.data = data


def forgetful_batch(samples):
    batch = Forgetful(inputs=torch.tensor(samples))
    batch.size = len(samples)
    return batch


def with_lock(self, index):
    with self.lock:
        return index


def augment(value):
    return value + torch.rand(1) + np.random.normal() + random.random()


def transformed(_):
    dataset = Transformed([(torch.ones(1), n) for n in range(NUM_SAMPLES)], augment)
    return changed_at([12], dataset, lambda _: dataset.set_epoch(1))


def with_generator(generator, draw):
    dataset = Samples(lambda self, i: draw(self.generator) if i == 9 else 0.0, generator=generator)
    return Case(dataset, "random numbers", effects=lambda: draw(generator))


def forked_draw(self, index):
    with torch.random.fork_rng([]):
        return torch.rand(1)


def failing(action):
    return Samples(lambda self, i: action() if is_worker() else i)


CASES = {
    "transformed": transformed,
    "pure": lambda _: Case(Samples(lambda self, i: (torch.full((3,), i), i, f"{i}"))),
    "subset": lambda _: Case(Subset(ConcatDataset([range(9), range(30)]), range(5, 35))),
    "own classes": own_classes,
    "lossy pickle": lambda _: Case(range(NUM_SAMPLES), collate=forgetful_batch),
    "lock": lambda _: Case(Samples(with_lock, lock=multiprocessing.Lock())),
    "generator of each sample": lambda _: Case(
        Samples(lambda self, i: np.random.default_rng(i).random(2))
    ),
    "torch.rand": lambda _: Case(Samples(lambda self, i: torch.rand(1)), "random numbers"),
    "np.random": lambda _: Case(Samples(lambda self, i: np.random.rand()), "random numbers"),
    "rare draw": lambda _: Case(
        Samples(lambda self, i: random.random() if i == 15 else 0.0), "random numbers"
    ),
    "global seed": lambda _: Case(Samples(lambda s, i: np.random.seed(i) or i), "random numbers"),
    "undone draw": lambda _: Case(Samples(forked_draw), "different batches"),
    "random collate": lambda _: Case(range(24), "random numbers", lambda s: random.sample(s, 2)),
    "own Random": lambda _: with_generator(random.Random(0), random.Random.random),
    "own Generator": lambda _: with_generator(np.random.default_rng(0), lambda g: g.random()),
    "own torch.Generator": lambda _: with_generator(
        torch.Generator().manual_seed(0), lambda g: torch.rand((), generator=g).item()
    ),
    "counter": counter,
    "global counter": global_counter,
    "shared counter": shared_counter,
    "shared value": lambda _: Case(
        Samples(lambda s, i: s.scale.value * i, scale=multiprocessing.RawValue("i", 2))
    ),
    "iterator": lambda _: Case(Samples(lambda s, i: next(s.n), n=itertools.count()), "iterator"),
    "lazy cache": lambda _: Case(
        Samples(lambda self, i: self.cache.setdefault(i, i), cache={}), "`Samples.cache`"
    ),
    "cached function": lambda _: Case(Samples(functools.cache(lambda s, i: i)), "`Samples.read`"),
    "changed in place": changed_in_place,
    "set_epoch": lambda _: changed_at(
        [12], Samples(lambda s, i: i + s.offset), lambda dataset: setattr(dataset, "offset", 9)
    ),
    "list item": lambda _: changed_item([0] * 1000, 500),
    "small tensor": lambda _: changed_item(torch.zeros(5), 2),
    "large tensor": lambda _: changed_item(torch.zeros(LARGE), LARGE // 2),
    "end of a large array": lambda _: changed_item(np.zeros(LARGE), -1),
    "many arrays": lambda _: changed_item(
        [np.zeros(99) for _ in range(2000)], 1500, lambda s, i: s.values[s.place]
    ),
    "hidden by a fork": hidden_by_a_fork,
    "global scale": global_scale,
    "class attribute": class_attribute,
    "closure": closure,
    "changed in every step": lambda _: changed_at(
        range(99), Samples(lambda s, i: len(s.seen), seen=[]), lambda d: d.seen.append(0), "keeps"
    ),
    "open file": open_file,
    "file in order": file_in_order,
    "open zip": open_zip,
    "paths": paths,
    "mapped file": mapped_file,
    "sqlite": database,
    "written files": written_files,
    "open log": open_log,
    "logger": logger,
    "open socket": open_socket,
    "stream": lambda _: Case(Subset(Streamed(range(NUM_SAMPLES)), range(24)), "a stream"),
    "unsendable": lambda _: Case(range(24), "cannot send", lambda s: [*s, sys.modules["os"]]),
    "bad sample": lambda _: Case(Samples(lambda self, i: 1 / (i - 9))),
    "raises in workers": lambda _: Case(failing(lambda: 1 / 0), "raised errors"),
    "dies": lambda _: Case(failing(lambda: signal.raise_signal(signal.SIGKILL)), "died"),
    "differs": lambda _: Case(failing(lambda: -1), "different batch than"),
}


@pytest.fixture(autouse=True)
def started(monkeypatch):
    """Every dataset counts as slow, and the workers that it gets are recorded."""
    found = []

    def workers_for(dataset, collate, num_workers, *_):
        found.append(workers.workers_for(dataset, collate, num_workers, 10.0))
        return found[-1]

    monkeypatch.setattr(sys.modules[__name__], "TEST_PID", os.getpid())
    monkeypatch.setattr(pipeline._Reader, "_is_slow", lambda self: True)
    monkeypatch.setattr(pipeline, "workers_for", workers_for)
    monkeypatch.setenv("COTERIE_INPUT_WORKERS", "2")
    yield found
    for each in found:
        each.close()


def train(case, batches=BATCHES):
    """Return each batch or error, the final random state, and the dataset's other effects."""
    inputs = pipeline.InputPipeline()
    inputs.expect(batches)
    results = []
    with seeded_rng(0):
        for step, indices in enumerate(batches):
            case.before_step(step)
            try:
                with inputs.reading(indices):
                    results.append(gather(case.dataset, indices, case.collate))
            except ZeroDivisionError as error:
                results.append(str(error))
            torch.rand(1)  # as dropout does
        state = global_random_state()
    inputs.close()
    return repr(results), state, case.effects()


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_results_do_not_depend_on_the_number_of_workers(name, started, tmp_path, monkeypatch):
    torch.set_printoptions(precision=12)
    results = []
    try:
        for num_workers in (0, 1, 3):
            monkeypatch.setenv("COTERIE_INPUT_WORKERS", str(num_workers))
            (folder := tmp_path / str(num_workers)).mkdir()
            results.append(train(case := CASES[name](folder)))
    finally:
        torch.set_printoptions(profile="default")
    assert results[1] == results[0] == results[2]
    assert len(started) == 2
    for each in started:
        if case.refusal:
            assert case.refusal in each.refusal
        else:
            assert (each.refusal, each.num_delivered >= len(BATCHES) - 5) == ("", True)


def test_a_dataset_of_very_many_objects_is_refused_before_they_are_copied(started, monkeypatch):
    monkeypatch.setattr(process_workers, "MAX_OBJECTS", 1000)
    visited = []
    visit = StateWatch._visit
    monkeypatch.setattr(StateWatch, "_visit", lambda *args: visited.append(visit(*args)))
    train(Case(Samples(lambda self, i: self.rows[i]["id"], rows=[{"id": n} for n in range(5000)])))
    assert started[0].refusal == refusals.TOO_LARGE
    assert len(visited) < 100


@pytest.mark.slow
def test_arrays_are_summed_where_the_kernel_hides_its_pages(started, monkeypatch):
    monkeypatch.setattr(written_pages, "_has_page_map", lambda: False)
    found = train(CASES["large tensor"](None))
    assert started[0].num_delivered > len(EPOCH)
    monkeypatch.setenv("COTERIE_INPUT_WORKERS", "0")
    assert train(CASES["large tensor"](None)) == found


@pytest.mark.slow
@pytest.mark.parametrize("in_worker", [True, False])
def test_a_page_that_the_kernel_is_moving_is_not_a_change(in_worker, started, monkeypatch):
    """Each look at the page tables finds another page in transit, as during a long compaction."""
    if not written_pages._has_page_map():
        pytest.skip("needs Linux")
    read_page_map = written_pages._written_P
    looks = itertools.count()

    def written_P(runs):
        found_P = read_page_map(runs)
        if (os.getpid() != TEST_PID) == in_worker:
            found_P[len(found_P) // 2 + next(looks) % 9] = True
        return found_P

    monkeypatch.setattr(written_pages, "_written_P", written_P)
    train(Case(Samples(lambda self, i: self.values[i], values=np.ones(LARGE))), EPOCH)
    assert (started[0].refusal, started[0].num_delivered >= len(EPOCH) - 2) == ("", True)


@pytest.mark.slow
def test_a_sum_keeps_the_rounding_of_several_threads(started, monkeypatch):
    values = torch.randn(1 << 20, generator=torch.Generator().manual_seed(0))
    case = Case(Samples(lambda self, i: (values[i:].sum(), torch.get_num_threads())))
    num_threads = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        found = train(case, EPOCH)
        monkeypatch.setenv("COTERIE_INPUT_WORKERS", "0")
        assert train(case, EPOCH) == found
    finally:
        torch.set_num_threads(num_threads)
    assert (started[0].refusal, started[0].num_delivered > 5) == ("", True)


@pytest.mark.slow
def test_hanging_workers_are_given_up(started, monkeypatch):
    monkeypatch.setattr(process_workers, "MIN_PATIENCE_S", 0.01)
    monkeypatch.setattr(process_workers, "PATIENCE_READS", 0)
    found = train(Case(failing(threading.Event().wait)), EPOCH)
    assert found[0] == repr([torch.tensor(batch) for batch in EPOCH])
    assert started[0].refusal == refusals.HANGS


@pytest.mark.slow
def test_a_changed_file_stops_training_at_a_later_comparison(started, tmp_path, monkeypatch):
    def before_step(step):
        if step == 3:
            started[0]._batches[0].future.result()
            (tmp_path / "value").write_text("new")
            started[0]._next_comparison_s = 0.0

    (tmp_path / "value").write_text("old")
    dataset = Samples(lambda self, i: (tmp_path / "value").read_text())
    with pytest.raises(JobError, match="Recent batches may have been outdated"):
        train(Case(dataset, before_step=before_step), EPOCH)


@pytest.mark.parametrize(
    ("name", "value", "refusal"),
    [
        ("can_fork_isolated", lambda: False, refusals.NO_FORK),
        ("own_limit_bytes", lambda: 1 << 20, refusals.NO_MEMORY),
    ],
)
def test_no_process_starts_where_none_may(name, value, refusal, started, monkeypatch):
    monkeypatch.setattr(process_workers, name, value)
    monkeypatch.setattr(process_workers, "active_accelerator", lambda: None)
    monkeypatch.setattr(os, "fork", pytest.fail)
    assert train(Case(range(NUM_SAMPLES)), EPOCH)[0] == repr([*map(torch.tensor, EPOCH)])
    assert started[0].refusal == refusal


def wait_until(condition):
    deadline_s = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.005)


@pytest.mark.slow
def test_workers_survive_ctrl_c_and_are_collected_when_they_are_closed(started):
    def before_step(step):
        if step == 3:
            children.extend(fork.pid for fork in started[0]._forks._forks)
            for pid in children:
                os.kill(pid, signal.SIGINT)

    children = []
    train(Case(range(NUM_SAMPLES), before_step=before_step), EPOCH)
    assert (len(children), started[0].num_delivered) == (2, len(EPOCH) - 1)
    wait_until(lambda: not any(map(psutil.pid_exists, children)))


def test_no_receiving_thread_outlives_the_interpreter(started):
    inputs = pipeline.InputPipeline()
    inputs.expect(EPOCH)
    with inputs.reading(EPOCH[0]):
        gather(range(NUM_SAMPLES), EPOCH[0])
    assert "coterie-relay" in [thread.name for thread in threading.enumerate()]
    forks._end_all()
    assert "coterie-relay" not in [thread.name for thread in threading.enumerate()]


def test_a_busy_worker_dies_with_its_parent():
    def parent(connection):
        fork = isolated_fork.IsolatedFork(lambda own, _: own.send(b"x") and time.sleep(600))
        fork.connection.recv(1)
        connection.send(fork.pid)
        os.kill(os.getpid(), signal.SIGKILL)

    near, far = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=parent, args=(far,))
    process.start()
    process.join()
    assert near.poll(30)
    pid = near.recv()
    wait_until(lambda: not is_alive(pid))


def test_a_row_of_a_large_tensor_travels_alone_and_keeps_its_layout():
    row = torch.arange(LARGE).view(-1, 8, 4)[77].T
    packed = pack({"inputs": row, "labels": row}, {})
    found = packed.unpack({})
    assert is_same(found["inputs"], row)
    assert found["inputs"] is found["labels"]
    assert [len(block) for block in packed.blocks] == [row.nbytes]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (torch.zeros(1), -torch.zeros(1)),
        (torch.zeros(2, 2), torch.zeros(2, 2).T),
        (np.zeros(1, np.int64), np.zeros(1)),
        ([1], (1,)),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        (collections.UserDict(a=torch.ones(1)), collections.UserDict(a=torch.zeros(1))),
        (np.float32(1), np.float32(2)),
        (torch.eye(2).to_sparse(), 2 * torch.eye(2).to_sparse()),
    ],
)
def test_the_comparison_notices_every_difference(first, second):
    assert is_same(first, pack(first, {}).unpack({}))
    assert not is_same(first, second)
