"""Batches are read ahead in workers, which never change them."""

import threading
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from coterie.errors import JobError
from coterie.machine.limits.input_workers import num_input_workers
from coterie.tasks.datasets.samples import gather
from coterie.tasks.inputs import idle_clock
from coterie.tasks.inputs.pipeline import InputPipeline
from coterie.tasks.inputs.starvation import starvation_warning
from coterie.tasks.inputs.workers import ThreadWorkers
from coterie.tasks.multi_task.task import MultiTask
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.remarks import Remarks

BATCHES = [[n, n + 1, n + 2] for n in range(0, 30, 3)]


class Watched:
    reads_in_threads = True

    def __init__(self, broken=()):
        self.reads = []
        self.broken = broken
        self.has_read = [threading.Event() for _ in range(30)]

    def __len__(self):
        return 30

    def __getitem__(self, index):
        self.reads.append((index, threading.current_thread() is threading.main_thread()))
        self.has_read[index].set()
        if index in self.broken:
            raise JobError(f"Sample {index} is damaged.")
        return torch.tensor([float(index)]), index % 2


@pytest.fixture(autouse=True)
def two_workers(monkeypatch):
    monkeypatch.setenv("COTERIE_INPUT_WORKERS", "2")


def read(pipeline, dataset, indices, **options):
    with pipeline.reading(indices):
        return gather(dataset, indices, **options)[0].flatten().tolist()


@pytest.mark.parametrize(
    ("sample_s", "stack_s", "is_forked"), [(0, 0.003, False), (0.01, 0.003, True), (0, 0.03, True)]
)
def test_a_dataset_gets_no_processes_for_its_cold_first_batches(
    monkeypatch, sample_s, stack_s, is_forked
):
    times_s, forks = [], []

    class Timed(list):
        def __getitem__(self, index):
            times_s.append(sample_s)

    def stack(samples):
        times_s.append(0.2 if number < 3 else stack_s)

    module = "coterie.tasks.inputs.pipeline"
    monkeypatch.setattr(f"{module}.time", SimpleNamespace(perf_counter=lambda: sum(times_s)))
    monkeypatch.setattr(f"{module}.default_collate", stack)
    monkeypatch.setattr(f"{module}.workers_for", lambda *arguments: forks.append(arguments))
    pipeline, dataset = InputPipeline(), Timed()
    for number in range(50):
        with pipeline.reading([number]):
            gather(dataset, [number], stack)
        times_s.append(0.06)
    assert bool(forks) == is_forked


def test_the_next_batches_are_read_once_and_before_they_are_needed():
    pipeline, dataset = InputPipeline(), Watched()
    pipeline.expect(BATCHES)
    assert read(pipeline, dataset, BATCHES[0]) == BATCHES[0]
    assert dataset.has_read[11].wait(30)
    assert not dataset.has_read[12].is_set()
    assert [read(pipeline, dataset, batch) for batch in BATCHES[1:]] == BATCHES[1:]
    assert sorted(dataset.reads) == [(index, False) for index in range(30)]


@pytest.mark.parametrize("num_workers", [0, 1, 5])
def test_skipped_repeated_and_unexpected_batches_are_right(num_workers, monkeypatch):
    monkeypatch.setenv("COTERIE_INPUT_WORKERS", str(num_workers))
    pipeline, dataset = InputPipeline(), Watched()
    pipeline.expect(BATCHES)
    wanted = [BATCHES[0], BATCHES[5], BATCHES[5], [*range(29, 8, -1)], BATCHES[6], BATCHES[1]]
    assert [read(pipeline, dataset, batch) for batch in wanted] == wanted
    assert {is_main for _, is_main in dataset.reads} == {num_workers == 0}


def test_a_bad_sample_fails_its_own_step_and_no_earlier_one():
    pipeline, dataset = InputPipeline(), Watched(broken=[7])
    pipeline.expect(BATCHES)
    assert [read(pipeline, dataset, batch) for batch in BATCHES[:2]] == BATCHES[:2]
    with pytest.raises(JobError, match="Sample 7"):
        read(pipeline, dataset, BATCHES[2])


def test_the_collate_function_of_a_user_runs_on_the_training_thread_in_order():
    calls = []

    def collate(samples):
        calls.append((samples[0][0].item(), threading.current_thread().name))
        return [torch.stack([inputs for inputs, _ in samples])]

    pipeline, dataset = InputPipeline(), Watched()
    pipeline.expect(BATCHES)
    for batch in BATCHES[:2]:
        read(pipeline, dataset, batch, collate=collate)
    assert calls == [(0, "MainThread"), (3, "MainThread")]


def test_an_evaluation_reads_each_sample_once_in_workers():
    dataset = Watched()
    task = Supervised("t", partial(nn.Linear, 1, 2), dataset, dataset)
    for bounds in ((), (0, 4, 9, 30)):
        dataset.reads.clear()
        assert sum(size for size, _ in task.score_batches(task.build(), bounds)) == 30
        assert sorted(dataset.reads) == [(index, False) for index in range(30)]


@pytest.mark.parametrize("bounds", [(), range(0, 31, 2)])
@pytest.mark.parametrize(("limit_bytes", "num_ahead"), [(1, 1), (48, 2), (1000, 3)])
def test_an_evaluation_reads_fewer_large_batches_ahead(bounds, limit_bytes, num_ahead, monkeypatch):
    submitted = []
    plain = ThreadWorkers.submit

    def submit(workers, indices):
        submitted.append(indices)
        return plain(workers, indices)

    monkeypatch.setattr(ThreadWorkers, "submit", submit)
    monkeypatch.setattr("coterie.tasks.datasets.samples.SCORE_AHEAD_BYTES", limit_bytes)
    task = Supervised("t", partial(nn.Linear, 1, 2), Watched(), Watched()).with_small_test_batches()
    scored = task.score_batches(task.build(), bounds)  # A batch has 24 bytes.
    ahead = [len(submitted) - num_scored for num_scored, _ in enumerate(scored, 1)]
    assert ahead[0] <= 1
    assert set(ahead[1:-3]) == {num_ahead}
    assert len(submitted) == 15


def test_tasks_that_share_a_trunk_are_each_read_ahead():
    datasets = [Watched(), Watched()]
    heads = [
        Supervised(name, partial(nn.Linear, 2, 2), each, each)
        for name, each in zip("ab", datasets, strict=True)
    ]
    task = MultiTask("both", partial(nn.Linear, 1, 2), heads)
    pipeline = InputPipeline()
    pipeline.expect([[1, 32], [3, 4], [5, 36]])
    with pipeline.reading([1, 32]):
        task.fetch([1, 32])
    assert datasets[0].has_read[5].wait(30)
    assert datasets[1].has_read[6].wait(30)


def test_a_wrong_number_of_workers_is_refused(monkeypatch):
    monkeypatch.setenv("COTERIE_INPUT_WORKERS", "many")
    with pytest.raises(JobError, match="COTERIE_INPUT_WORKERS is 'many'"):
        num_input_workers()


@pytest.mark.parametrize(
    ("waited_s", "elapsed_s", "num_batches", "warns"),
    [(21, 100, 10, True), (19, 100, 10, False), (4, 5, 10, False), (9, 20, 90_000, False)],
)
def test_only_a_long_wait_of_more_than_a_fifth_is_starvation(
    waited_s, elapsed_s, num_batches, warns
):
    assert bool(starvation_warning("desk", waited_s, elapsed_s, num_batches, "")) == warns


@pytest.mark.parametrize(("num_workers", "remedy"), [(0, "Remove that"), (2, "more CPU cores")])
def test_a_starved_learner_warns_once_with_the_remedy(num_workers, remedy, monkeypatch):
    monkeypatch.setenv("COTERIE_INPUT_WORKERS", str(num_workers))
    task = Supervised("t", partial(nn.Linear, 1, 2), Watched(), Watched())
    learner = ModelLearner(LearnerSetup(task, torch.optim.SGD))
    remarks, simulated = Remarks(learner, timed_agent="desk"), Remarks(learner)
    learner.step([0, 1])
    assert remarks.new_remarks() == []
    learner.inputs.waited_s = 1e6
    (warning,) = remarks.new_remarks()
    assert "desk has waited for input" in warning
    assert remedy in warning
    assert remarks.new_remarks() == simulated.new_remarks() == []


def test_a_gpu_is_not_idle_while_it_finishes_the_previous_step(monkeypatch):
    class Event:
        is_reached = False

        def query(self):
            return Event.is_reached

        def elapsed_time(self, _):
            return 250.0

    times_s = iter(range(4))
    monkeypatch.setattr(idle_clock, "time", type("", (), {"perf_counter": times_s.__next__}))
    monkeypatch.setattr(idle_clock.IdleClock, "_record", lambda _: Event())
    clock = idle_clock.IdleClock(torch.device("cuda"))
    for _ in range(2):
        clock.start()
        clock.stop()
    assert clock.take_idle_s() == 1  # The first wait shows that events are worth their cost.
    Event.is_reached = True
    assert clock.take_idle_s() == 0.25
