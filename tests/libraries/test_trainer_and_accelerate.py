"""Unchanged Trainer and Accelerate scripts give the result that they have without Coterie."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.libraries.forked_runs import Runs
from tests.support.refusals import refusal

pytest.importorskip("accelerate", reason="nox -s libraries installs it")
pytestmark = [pytest.mark.processes, pytest.mark.slow]
TRAINER, ACCELERATE = "with_trainer.py", "with_accelerate.py"
EVALUATED = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "save_total_limit": 2}
BEST = {**EVALUATED, "load_best_model_at_end": True, "patience": 2, "num_train_epochs": 9}


@pytest.fixture
def runs(desk: Any) -> Runs:
    return Runs(desk)


def test_trainer_stops_early_and_loads_the_best_model_although_the_saving_agent_dies(runs: Runs):
    runs.compare(TRAINER, {**BEST, "kills": ["shared"]})
    state = json.loads((runs.shared / "trainer_state.json").read_text())
    assert state["best_global_step"] < state["global_step"] < state["max_steps"]
    assert "global batch size of 10 (2 accumulated batches of 5)" in str(runs.events())


def test_the_next_main_process_shows_the_line_that_the_lost_one_has_not_logged(runs: Runs):
    options = {"kills": ["log 14"], "averages": False, "logging_steps": 2, "max_steps": 20}
    runs.compare(TRAINER, options)
    said = [event["text"] for event in runs.events() if event["kind"] == "said"]
    assert "".join(said).count("'grad_norm'") == 10


@pytest.mark.parametrize("own_loss", [False, True])
def test_accelerate_repeats_the_step_in_which_the_main_process_dies(runs: Runs, own_loss: bool):
    runs.compare(ACCELERATE, {"kills": [4], "own_loss": own_loss})
    assert "gathers or reduces" not in str(runs.events())


def test_accelerate_agents_follow_one_plateau_schedule_and_warn_of_partial_metrics(runs: Runs):
    runs.compare(
        ACCELERATE, {"plateau": True, "epochs": 3}, "--set", "loss_reduction=mean", num_agents=2
    )
    assert "ReduceLROnPlateau receives a different value" in str(runs.events())
    assert "gathers or reduces at with_accelerate.py" in str(runs.events())


@pytest.mark.parametrize("accumulate", [1, 2])
def test_trainer_repeats_a_cut_step_whose_loss_has_changed(runs: Runs, accumulate: int):
    options = {"model": "bert", "max_steps": 104, "changes_at": 100, "learning_rate": 0.01}
    options |= {"per_device_train_batch_size": 7, "gradient_accumulation_steps": accumulate}
    runs.compare(TRAINER, options)
    assert "Agents train on whole micro-batches" in str(runs.events())


def test_a_learning_rate_that_only_the_main_process_changes_is_reported(runs: Runs):
    runs.together(ACCELERATE, {"decay_on_main": True}, num_agents=2)
    assert "their weights would diverge" in str(runs.events())


@pytest.mark.parametrize(
    ("script", "options"),
    [
        (TRAINER, {"model": "bert"}),
        (TRAINER, {"model": "bert", "class_weights": [1.0, 5.0], "gradient_accumulation_steps": 1}),
        (TRAINER, {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 8}),
        (
            TRAINER,
            {
                "train_sampling_strategy": "group_by_length",
                "dataloader_drop_last": True,
                **EVALUATED,
            },
        ),
        (TRAINER, {"stream": True, "max_steps": 6, "logging_steps": 3}),
        (TRAINER, {"stream": True, "max_steps": 6, "gradient_accumulation_steps": 3}),
        (
            TRAINER,
            {
                **EVALUATED,
                "kills": ["checkpoint-4"],
                "eval_on_start": True,
                "report_to": "tensorboard",
            },
        ),
        (ACCELERATE, {"step_every": 3}),
        (ACCELERATE, {"model": "bert", "scaler": True}),
    ],
    ids=[
        "classes",
        "weighted",
        "single",
        "grouped",
        "stream",
        "uneven",
        "saving",
        "manual",
        "scaler",
    ],
)
def test_the_result_equals_the_plain_one(runs: Runs, script: str, options: dict[str, Any]):
    # These runs would end before the check of their loss allows cuts.
    runs.compare(script, options, "--set", "loss_reduction=mean")


@pytest.mark.parametrize(("script", "step"), [(TRAINER, 4), (ACCELERATE, 1)])
def test_a_checkpoint_from_within_an_epoch_resumes_as_it_does_alone(runs: Runs, script, step):
    options = {"save_steps": 4, "num_train_epochs": 3}
    assert runs.together(script, options).code == 0
    earlier = runs.shared.rename(runs.shared.with_name("earlier"))
    runs.compare(script, {**options, "resume": str(earlier / f"checkpoint-{step}")})


@pytest.mark.parametrize(
    ("script", "options"),
    [
        (TRAINER, {**EVALUATED, "eval_steps": 5, "save_steps": 5}),
        (TRAINER, {"resume": "latest", "save_steps": 4}),
        (ACCELERATE, {}),
    ],
    ids=["trainer", "latest", "accelerate"],
)
def test_an_agent_that_has_returned_saves_the_plain_result(runs: Runs, script, options):
    epochs = (
        {"num_train_epochs": 20, "learning_rate": 0.05} if script == TRAINER else {"epochs": 20}
    )
    runs.compare(script, {**options, **epochs, "kills": [5, 56]}, num_agents=2, num_restarts=1)


@pytest.mark.parametrize("script", [TRAINER, ACCELERATE])
def test_a_stopped_run_resumes(runs: Runs, script: str):
    runs.alone(script, {})
    assert runs.together(script, {}, "--exact", "--set", "until.steps=4").code == 0
    assert runs.weight_difference() > 1e-4
    assert runs.together(script, {}, "--exact", "--resume").code == 0
    assert runs.weight_difference() < 1e-5


@pytest.mark.parametrize("kills", [[], [4]])
def test_trainer_takes_all_its_steps_with_local_steps(runs: Runs, kills: list[int]):
    options = {**EVALUATED, "max_steps": 7, "kills": kills}
    assert runs.together(TRAINER, options, "--strategy", "local-sgd(2)").code == 0
    assert json.loads((runs.shared / "trainer_state.json").read_text())["global_step"] == 7
    assert ("The run continues from" in str(runs.events())) == bool(kills)


@pytest.mark.parametrize(
    ("script", "options", "flag", "message"),
    [
        (TRAINER, {"deepspeed": "zero.json"}, "--exact", "(`deepspeed`)"),
        (TRAINER, {}, "--strategy=dylu(2)", refusal("counted-steps/strategy")),
        (ACCELERATE, {"resume": ".", "breaks": True}, "--exact", "load_state after"),
        (ACCELERATE, {"unprepared": True}, "--exact", "accelerator.prepare"),
    ],
)
def test_unsupported_scripts_are_refused_before_a_step(runs: Runs, script, options, flag, message):
    finished = runs.together(script, options, flag, "--set", "script_mode=shared-batches")
    assert finished.code != 0
    assert message in " ".join(f"{finished.err} {runs.events()}".split())
    assert "committed" not in {event["kind"] for event in runs.events()}
