"""Checks how the paced benchmark turns the logs of devices and runs into figures."""

import pytest

from benchmarks.common.report import Row
from benchmarks.pace import analysis, device, tables

COMMAND = (0.0, 20.0)


def step(start_s: float, samples: int = 10, model: int = 1) -> list[Row]:
    """Return the work of a step that takes one second."""
    forward = {"kind": "forward", "start_s": start_s, "stop_s": start_s + 0.25, "model": model}
    backward = {"kind": "backward", "start_s": start_s + 0.25, "stop_s": start_s + 1}
    return [forward, backward | {"model": model, "samples": samples}]


def steps(*starts_s: float) -> list[Row]:
    return [each for start_s in starts_s for each in step(start_s)]


def shares(log: list[Row], events: list[Row], window: str) -> dict[str, float]:
    run = analysis.summarize_run({"host0": log}, events, COMMAND, num_train=20, epochs=2)
    return {key: round(x, 3) for key, x in run["shares"]["host0"][window].items() if x > 1e-9}


def report(time_s: float, **fields: float) -> Row:
    return {"kind": "work", "member": "agent-0", "time_s": time_s, **fields}


def test_a_smaller_batch_keeps_the_fixed_cost() -> None:
    assert [device.step_s(2.0, part) for part in (0, 0.5, 1)] == pytest.approx([0.3, 1.15, 2])


def test_without_events_the_gaps_between_steps_count_as_input() -> None:
    log = steps(4, 5, 8, 13)
    assert shares(log, [], "epoch 1") == {"works": 1}
    assert shares(log, [], "later epochs") == {"works": 0.25, "input": 0.75}
    whole = {"works": 0.2, "input": 0.3, "evaluation": 0.3, "start": 0.2}
    assert shares(log, [], "command") == whole


@pytest.mark.parametrize(
    ("fields", "waits"),
    [
        ({"input_s": 2, "exchange_s": 2}, {"input": 0.25, "exchange": 0.25, "other": 0.25}),
        ({"compute_s": 6, "exchange_s": 2}, {"input": 0.5, "exchange": 0.25}),
        ({"input_s": 8, "exchange_s": 4}, {"input": 0.5, "exchange": 0.25}),
    ],
    ids=["reported", "without input_s", "more than the gaps"],
)
def test_reports_explain_the_gaps(fields: dict[str, float], waits: dict[str, float]) -> None:
    events = [report(6, compute_s=2), report(14, **fields)]
    assert shares(steps(4, 5, 8, 13), events, "later epochs") == {"works": 0.25, **waits}


def test_an_evaluation_counts_only_if_training_pauses_for_it() -> None:
    scores = {"kind": "scores", "metrics": {}}
    paused = shares(steps(4, 5, 8, 13), [scores | {"time_s": 8, "seconds": 2}], "later epochs")
    assert paused == {"works": 0.25, "input": 0.5, "evaluation": 0.25}
    beside = shares(steps(4, 5, 8, 13), [scores | {"time_s": 14, "seconds": 8}], "later epochs")
    assert "evaluation" not in beside


def test_probes_are_neither_work_nor_part_of_an_epoch() -> None:
    log = [*step(1, samples=100, model=0), *steps(4, 5, 8, 13), *step(10, model=2)]
    plan = {"kind": "decision", "time_s": 3, "chosen": {"strategy": "all-reduce"}}
    run = analysis.summarize_run({"host0": log}, [plan], COMMAND, num_train=20, epochs=2)
    assert (run["start_s"], run["epochs_s"], run["samples"]) == (4, [2, 8], 40)
    assert run["shares"]["host0"]["command"]["works"] == 0.2


def test_epochs_span_all_devices_and_an_unused_one_never_works() -> None:
    devices = {"host0": steps(4, 6), "host1": steps(5, 9), "host2": []}
    run = analysis.summarize_run(devices, [], COMMAND, num_train=20, epochs=2)
    assert run["epochs_s"] == [2, 4]
    assert [each["later epochs"]["works"] for each in run["shares"].values()] == [0.25, 0.25, 0]


def test_a_run_that_lacks_samples_has_no_result() -> None:
    with pytest.raises(ValueError, match="30 of 40 samples"):
        shares(steps(4, 5, 8), [], "command")


def test_the_traffic_of_the_run_with_local_data_is_subtracted() -> None:
    run = {"shares": {}, "shape": "photos-real", "num_train": 10, "files_bytes": 15_360}
    run |= {"epochs_s": [1, 1], "whole_s": 3}
    turn = [
        run | {"role": "shared", "sent_bytes": 46_080},
        run | {"role": "local", "sent_bytes": 15_360},
    ]
    assert [value for name, _, value in tables.figures(turn) if name[0] == "3"] == [2, 1, 3]


def test_an_epoch_includes_its_own_evaluation() -> None:
    scored = [{"kind": "evaluation", "start_s": at, "stop_s": at + 1, "model": 1} for at in (6, 14)]
    run = analysis.summarize_run({"host0": [*steps(4, 5, 8, 13), *scored]}, [], COMMAND, 20, 2)
    assert run["epochs_s"] == [3, 8]
