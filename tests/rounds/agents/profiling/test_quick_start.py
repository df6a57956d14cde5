"""The first measurement is brief, and uses an earlier run's record only if that still holds."""

import math
import os
from unittest.mock import Mock

import pytest
import torch

from coterie.cluster.transport.control.messages import ProbeSteps
from coterie.config.job import parse_job
from coterie.machine.files.records import FOLDER_VARIABLE
from coterie.rounds.agents.profiling import quick_start, speed
from coterie.rounds.agents.profiling.quick_start import StepProfiler
from coterie.rounds.agents.profiling.remembered import StepRecords
from coterie.rounds.agents.welcome import make_hello
from coterie.tasks.fine_tuning import LanguageModel
from tests.rounds.agents.conftest import run_on_virtual_clock
from tests.support.desk import JOB
from tests.support.profiled_learner import learner


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "records"))
    monkeypatch.setattr(quick_start, "cpu_quota_cores", lambda: None)
    monkeypatch.setattr(speed, "CHECK_WIDTH", 8)
    return tmp_path / "records"


def new_profiler(**keys):
    return StepProfiler(parse_job(JOB | keys), make_hello("a", "", "cpu"))


def probe(mine=None, sample_s=0.004, profiler=None, free_bytes=math.inf):
    """Return the profile, and the sizes of the batches that were computed for it."""
    sizes, order = [], ProbeSteps(batch_sizes=(2, 8), seconds=0.6)
    steps = (profiler or new_profiler())(mine or learner(), order, free_bytes, lambda: False)
    profile = run_on_virtual_clock(steps, lambda b: sizes.extend(b) or sample_s * (1 + sum(b)))
    return profile, [size for size in sizes if size]


@pytest.mark.slow
def test_only_the_first_probe_of_an_unthrottled_agent_is_brief():
    profiler, throttled = new_profiler(), new_profiler(agents={"local": 2, "speeds": [1, 0.5]})
    first, second = probe(profiler=profiler)[1], probe(profiler=profiler)[1]
    assert len(first) < len(second) == len(probe(profiler=throttled)[1])


@pytest.mark.parametrize(("delay_s", "expected"), [(0.0, [4, 4, 16]), (0.1, [4, 4, 16, 4])])
def test_steps_of_a_second_are_probed_with_fewer_samples_than_one_batch(delay_s, expected):
    """The small step is repeated unless it has taken as long as the first pass."""
    sizes = []

    def step_s(batches):
        sizes.extend(batches)
        return 0.15 + 0.85 * sum(batches) / 32 + delay_s * (len(sizes) == 2)

    order = ProbeSteps(batch_sizes=(4, 32), seconds=0.6)
    steps = new_profiler()(learner(), order, math.inf, lambda: False)
    run_on_virtual_clock(steps, step_s)
    assert sizes == expected


@pytest.mark.parametrize("free_bytes", [math.inf, 2e6])
def test_another_agents_memory_is_adopted_without_a_step_if_it_surely_fits(free_bytes):
    sizes = []
    order = ProbeSteps(batch_sizes=(4, 32), seconds=0.6, like_bytes=(1_000_000, 7.0))
    steps = new_profiler()(learner(), order, free_bytes, lambda: False)
    profile = run_on_virtual_clock(steps, lambda b: sizes.extend(b) or 0.1)
    assert (sizes, profile.timings) == ([], ())
    assert (profile.bytes_per_sample == 7.0) == math.isinf(free_bytes)


def test_steps_are_tried_if_memory_is_short_and_shapes_do_not_tell(monkeypatch):
    monkeypatch.setattr(speed, "_estimate_by_shapes", lambda *_: (None, "It depends on values."))
    order = ProbeSteps(batch_sizes=(4, 32), seconds=0.6, like_bytes=(10**9, 7.0))
    steps = new_profiler()(learner(), order, 2e9, lambda: False)
    assert run_on_virtual_clock(steps, lambda _: 0.1).timings


def test_the_next_run_computes_only_one_small_batch():
    profile, _ = probe()
    assert probe() == (profile, [2])


def test_a_language_model_computes_one_sample_unless_its_record_holds():
    mine = learner()
    mine.accumulating_task = mine.task
    assert [probe(mine, sample_s)[1] for sample_s in (0.3, 0.3, 0.15)] == [[1, 1], [], [1, 1]]


def language_learner(num_tokens, dtype=torch.float32):
    mine = learner()
    task = Mock(LanguageModel, dtype=dtype, sample_costs=(num_tokens,), num_train=1)
    mine.task = mine.accumulating_task = task
    return mine


def test_a_slow_language_model_starts_without_a_trial_step():
    (fast, sizes), (slow, _) = (probe(language_learner(10**6), each_s) for each_s in (0.1, 0.3))
    assert not sizes
    assert slow.timings == ((1, pytest.approx(3 * fast.timings[0][1])),)


def test_a_language_model_is_timed_where_a_prediction_would_be_wrong():
    throttled = new_profiler(agents={"local": 2, "speeds": [1, 0.5]})
    assert probe(language_learner(1))[1]
    assert probe(language_learner(10**6, torch.bfloat16))[1]
    assert probe(language_learner(10**6), profiler=throttled)[1]


@pytest.mark.parametrize("sample_s", [0.002, 0.008])
def test_a_machine_whose_speed_has_changed_is_measured_again(sample_s):
    probe()
    assert probe(sample_s=sample_s)[0].timings[-1] == (8, pytest.approx(9 * sample_s))


def test_another_model_is_measured_again():
    probe()
    other = learner()
    other.model[0].bias.requires_grad_(False)
    assert 8 in probe(other)[1]


def test_a_record_does_not_hide_that_memory_has_become_short(monkeypatch):
    probe()
    monkeypatch.setattr(speed, "_estimate_by_shapes", lambda *_: ((400, 100.0), ""))
    profile, sizes = probe(free_bytes=1000)
    assert (max(sizes), profile.bytes_per_sample) == (4, 100)


@pytest.mark.parametrize(
    "damage",
    [
        lambda path: path.write_bytes(b"\xff"),
        lambda path: path.write_text(path.read_text().replace("[8,0.", "[8,9.")),
        lambda path: os.utime(path, (0, 0)),
        lambda path: path.unlink() or path.mkdir(),
    ],
)
def test_a_damaged_or_old_record_is_ignored(folder, damage):
    first = probe()
    damage(*folder.iterdir())
    assert probe() == first


def test_records_can_be_turned_off(monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, "off")
    assert StepRecords.of_user("") is None
