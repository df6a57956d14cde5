"""Trainer and Accelerate scripts train in timed rounds, and evaluate the global weights."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from tests.libraries.forked_runs import Runs, logged

pytest.importorskip("accelerate", reason="nox -s libraries installs it")
pytestmark = [pytest.mark.processes, pytest.mark.slow]
SCRIPT = "counting.py"
NUM_TRAIN = 323
WHOLE = "--strategy=chain(Timed(4, batch=8), Reduce(), Outer(1.0))"
# Otherwise, a resumed Accelerate loop runs backward passes on the batches that it passes over.
DECLARED = "--set=loss_reduction=mean"
DIVIDED = "--strategy=chain(Timed(2, batch=6), Reduce(), Outer(1.0))"

SCALED = "--strategy=chain(Timed({}, scaled=True), Reduce(), Outer(1.0))"


@pytest.fixture
def runs(desk: Any) -> Runs:
    return Runs(desk)


def rows(folder: Path, name: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / f"{name}.jsonl").read_text().splitlines()]


def counts(trained: list[dict[str, Any]]) -> Counter[int]:
    return Counter(sample for row in trained for sample in row["ids"])


def train(runs: Runs, options: dict[str, Any], *flags: str, **group: int) -> None:
    """Run the script alone and on agents, and compare what they evaluate and deliver."""
    runs.alone(SCRIPT, options)
    finished = runs.together(SCRIPT, options, *flags, **group)
    assert finished.code == 0, finished.err
    assert any("Timed" in each["strategy"] for each in runs.events() if each["kind"] == "block")
    evaluated = rows(runs.shared, "evaluated")
    (saved,), (plain,) = rows(runs.shared, "saved")[-1:], rows(runs.plain, "saved")
    assert saved["loss"] == pytest.approx(plain["loss"], rel=0.25)
    assert saved["loss"] == pytest.approx(evaluated[-1]["loss"], rel=1e-5)
    checkpoints = runs.desk.runs.glob("*/checkpoints/*/model.safetensors")
    delivered = load_file(max(checkpoints, key=lambda path: path.stat().st_mtime))
    torch.testing.assert_close(load_file(runs.shared / "model.safetensors"), delivered)


def assert_common_evaluations(runs: Runs) -> None:
    # A late agent's script passes over the earlier epochs with newer weights, and prints nothing.
    first_steps = {row["pid"]: row["step"] for row in reversed(rows(runs.shared, "trained"))}
    evaluated = rows(runs.shared, "evaluated")
    evaluated = [row for row in evaluated if row["step"] >= first_steps.get(row["pid"], 0)]
    evaluations = {(row["step"], row["loss"]) for row in evaluated}
    expected = sorted({row["step"] for row in rows(runs.plain, "evaluated")})
    assert sorted(step for step, _ in evaluations) == expected
    if (runs.plain / "trainer_state.json").exists():
        assert logged(runs.shared, ("step", "epoch")) == logged(runs.plain, ("step", "epoch"))


def test_a_trainer_logs_the_loss_of_all_samples_of_its_steps(runs: Runs):
    train(runs, {"loop": "trainer", "num_train_epochs": 1, "samples": 320}, WHOLE)
    steps = {n: row["step"] // 2 for row in rows(runs.plain, "trained") for n in row["ids"]}
    expected = [0.0] * 20
    for row in rows(runs.shared, "trained"):
        for sample in row["ids"]:
            expected[steps[sample]] += row["loss"] / 16
    blocks = [each for each in runs.events() if each["kind"] == "block"]
    if {size for each in blocks for size in each["shares"].values()} == {8}:
        assert logged(runs.shared, ("loss",)) == pytest.approx(expected, rel=1e-4)
    assert logged(runs.shared, ("train_loss",)) == pytest.approx([sum(expected) / 20], rel=0.05)


@pytest.mark.parametrize(
    ("options", "strategy"),
    [
        ({"loop": "trainer"}, WHOLE),
        ({"loop": "accelerate", "own_loss": True}, WHOLE),
        ({"loop": "trainer", "max_steps": 70}, DIVIDED),
        ({"loop": "accelerate"}, DIVIDED),
        ({"loop": "trainer"}, SCALED.format(1)),
        ({"loop": "trainer"}, SCALED.format(2)),
    ],
    ids=["trainer", "own-loss", "trainer-divided", "accelerate-divided", "single", "scaled"],
)
def test_each_sample_is_trained_once_in_each_epoch_near_its_own_step(runs: Runs, options, strategy):
    train(runs, options, strategy)
    assert_common_evaluations(runs)
    shared, plain = rows(runs.shared, "trained"), rows(runs.plain, "trained")
    if "deviated from the others" in str(runs.events()):
        # The noise of two samples can get an agent left out, and the others repeat its last step.
        assert counts(shared) >= counts(plain)
        assert max(committed_positions(runs).values()) == 2
        return
    assert counts(shared) == counts(plain)
    assert len({row["pid"] for row in shared}) == 3
    steps = (
        sorted((n, row["step"]) for row in each for n in row["ids"]) for each in (shared, plain)
    )
    lags = [abs(own[1] - alone[1]) for own, alone in zip(*steps, strict=True)]
    assert max(lags) <= (8 if options.get("own_loss") else 1)
    assert "count twice" not in str(runs.events())


@pytest.mark.parametrize(
    "options",
    [{"loop": "trainer"}, {"loop": "accelerate"}, {"loop": "accelerate", "own_loss": True}],
    ids=["trainer", "accelerate", "own-loss"],
)
def test_the_others_train_the_samples_of_a_killed_main_process(runs: Runs, options):
    train(runs, {**options, "kills": [34]}, WHOLE)
    assert (runs.desk.folder / "killed 34").exists()
    trained = rows(runs.shared, "trained")
    evaluated = rows(runs.shared, "evaluated")
    survivors = {row["pid"] for row in evaluated if row["step"] == evaluated[-1]["step"]}
    assert len(survivors) == 2
    assert counts(trained) >= Counter(2 * [*range(NUM_TRAIN)])
    assert committed_positions(runs) == Counter(2 * [*range(NUM_TRAIN)])
    if options["loop"] == "trainer" and "All scripts restart" in str(runs.events()):
        # The script's callback may have saved, so the steps since a checkpoint were repeated.
        latest = {(r["pid"], r["step"]): r["loss"] for r in evaluated if r["pid"] in survivors}
        assert sorted(step for step, _ in {(s, x) for (_, s), x in latest.items()}) == [30, 60, 82]
        assert logged(runs.shared, ("step", "epoch")) == logged(runs.plain, ("step", "epoch"))
    else:
        assert_common_evaluations(runs)
        assert max(counts([row for row in trained if row["pid"] in survivors]).values()) == 2


def committed_positions(runs: Runs) -> Counter[int]:
    """Count the positions of the rounds that no restart has replaced."""
    leases = {}
    for event in (each for each in runs.events() if each["kind"] == "committed"):
        leases = {number: each for number, each in leases.items() if number < event["first_round"]}
        leases[event["first_round"]] = event["leases"]
    spans = (span for each in leases.values() for own in each.values() for span in own)
    return Counter(position for span in spans for position in range(*span))


@pytest.mark.parametrize("loop", ["trainer", "accelerate"])
def test_an_agent_joins_between_two_barriers(runs: Runs, loop: str):
    options = {"loop": loop, "kills": [12], "epochs": 4, "step_s": 0.06}
    train(runs, options, WHOLE, num_agents=2, num_restarts=1)
    assert_common_evaluations(runs)
    assert len({row["pid"] for row in rows(runs.shared, "trained")}) == 3


def assert_plain_samples(runs: Runs) -> None:
    assert counts(rows(runs.shared, "trained")) == counts(rows(runs.plain, "trained"))


def last_strategy(runs: Runs) -> str:
    return [each["strategy"] for each in runs.events() if each["kind"] == "block"][-1]


def stop_in_timed_rounds(runs: Runs, options: dict[str, Any]) -> None:
    """Leave a checkpoint, from which even a short script continues in timed rounds under `auto`."""
    stopped = runs.together(SCRIPT, options, WHOLE, "--set=until.steps=10", num_agents=2)
    assert stopped.code == 0, stopped.err


@pytest.mark.parametrize("own_loss", [False, True])
def test_a_loop_evaluates_saves_and_breaks_within_an_epoch(runs: Runs, own_loss: bool):
    options = {"loop": "accelerate", "evaluates": [50, 57], "max_steps": 67, "own_loss": own_loss}
    train(runs, options, WHOLE)
    assert_common_evaluations(runs)
    shared, plain = (counts(rows(each, "trained")) for each in (runs.shared, runs.plain))
    blocks = [each for each in runs.events() if each["kind"] == "block"]
    batches = {size for each in blocks for size in each["shares"].values()}
    # An agent that seems slower gets a smaller batch, which can reach beyond the `break`.
    assert (shared - plain).total() + (plain - shared).total() <= (0 if batches == {8} else 8)


@pytest.mark.parametrize("own_loss", [False, True])
def test_a_loop_reads_and_unfreezes_weights_within_an_epoch(runs: Runs, own_loss: bool):
    options = {"loop": "accelerate", "inspects": [55], "unfreezes": 20, "own_loss": own_loss}
    train(runs, options, WHOLE)
    assert_common_evaluations(runs)
    assert counts(rows(runs.shared, "trained")) >= counts(rows(runs.plain, "trained"))


@pytest.mark.parametrize(
    "change", [{"max_steps": 25}, {"evaluates": [50, 51, 52, 53]}], ids=["break", "often"]
)
def test_a_loop_that_no_longer_suits_timed_rounds_continues_in_fixed_ones(runs: Runs, change):
    options = {"loop": "accelerate", **change}
    stop_in_timed_rounds(runs, options)
    (runs.shared / "evaluated.jsonl").unlink()
    train(runs, options, "--strategy=auto", "--resume", DECLARED, num_agents=2)
    assert "Timed" not in last_strategy(runs)
    shared, plain = (counts(rows(each, "trained")) for each in (runs.shared, runs.plain))
    assert shared >= plain
    assert (shared - plain).total() < 8  # A leased batch may reach beyond the barrier.


@pytest.mark.parametrize(
    ("loop", "flags"),
    [
        ("trainer", ["--strategy=auto", "--exact"]),
        ("accelerate", ["--strategy=local-sgd(2)", DECLARED]),
    ],
)
def test_a_stopped_run_resumes_in_fixed_rounds(runs: Runs, loop: str, flags: list[str]):
    options = {"loop": loop, "signals": [[10, "command"]], "step_s": 0.05}
    runs.together(SCRIPT, options, DIVIDED)
    train(runs, options, *flags, "--resume", num_agents=2)
    assert "Timed" not in last_strategy(runs)
    assert_plain_samples(runs)


def test_all_loops_notice_the_flag_of_a_sigterm_handler_in_the_same_step(runs: Runs):
    options = {"loop": "accelerate", "samples": 3200, "signals": [[100, "command"]], "flags": True}
    runs.together(SCRIPT, options, WHOLE, num_agents=2)
    first, second = (row["step"] for row in rows(runs.shared, "left"))
    assert first == second == counts(rows(runs.shared, "trained")).total() / 8
    assert len({row["loss"] for row in rows(runs.shared, "evaluated")}) == 1
    assert rows(runs.shared, "saved")


@pytest.mark.parametrize("loop", ["trainer", "accelerate"])
def test_the_scripts_survive_a_restart_of_the_coordinator(runs: Runs, loop: str):
    train(runs, {"loop": loop, "signals": [[15, "coordinator"], [55, "coordinator"]]}, WHOLE)
    assert "the coordinator was restarted" in str(runs.events())
    assert_common_evaluations(runs)
    trained = rows(runs.shared, "trained")
    assert counts(trained) >= counts(rows(runs.plain, "trained"))
    assert len({row["pid"] for row in trained}) == 3


def test_a_run_enters_timed_rounds_within_an_epoch_and_resumes_in_them(runs: Runs):
    options = {"loop": "trainer"}
    for num_steps, flags in ((10, ["--strategy=local-sgd(2)"]), (50, [WHOLE, "--resume"])):
        limit = f"--set=until.steps={num_steps}"
        stopped = runs.together(SCRIPT, options, *flags, limit, num_agents=2)
        assert stopped.code == 0, stopped.err
    train(runs, options, "--strategy=auto", "--resume", num_agents=2)
    assert counts(rows(runs.shared, "trained")) == counts(rows(runs.plain, "trained"))


def test_an_accelerate_loop_with_batch_normalisation_refuses_timed_rounds(runs: Runs):
    options = {"loop": "accelerate", "batch_norm": True}
    finished = runs.together(SCRIPT, options, WHOLE, num_agents=2)
    assert finished.code != 0
    assert "batch normalisation would distort" in " ".join(finished.err.split())
