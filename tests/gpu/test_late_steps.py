"""One GPU always has the next step queued, and a loss that is read late does no harm."""

import math
from functools import partial

import pytest
import tiny_llama
import torch

from coterie.errors import NonFiniteError
from coterie.launch.in_process.single_device import SingleDeviceRun
from coterie.runs import recorder
from coterie.runs.checkpoints import checkpoint
from coterie.runs.recorder import RunRecorder
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.step_scaling import StepScale
from tests.support.emulated_cuda import CARDS
from tests.support.image_jobs import run, write_images
from tests.support.scripted_steps import ScriptedTask
from tests.support.simulated_jobs import job

FUSED_ADAM = partial(torch.optim.Adam, lr=0.01, fused=True)
COMMANDS = {
    "photos": "train photos --batch 2",
    "chats": "finetune ./base data.jsonl --batch 2",
}


@pytest.mark.parametrize("card", ["T4", "4090"])
@pytest.mark.parametrize("command", ["photos", pytest.param("chats", marks=pytest.mark.slow)])
def test_a_steady_step_never_stalls_the_gpu(gpu, tmp_path, monkeypatch, command, card):
    monkeypatch.chdir(tmp_path)
    if command == "photos":
        write_images("photos", num=20)
    else:
        tiny_llama.save_llama(tmp_path / "base", num_hidden_layers=1)
        tiny_llama.save_examples(tmp_path / "data.jsonl", 40, 6)
    gpu.configure(**CARDS[card], log=tmp_path / "counts")
    run(*COMMANDS[command].split(), "--steps", "12", "--set", "agents=1")
    (steps,) = gpu.logged_steps(tmp_path / "counts")
    for step in steps[6:11]:
        assert step.waits <= 1, step.places
        assert step.stalls == 0, step.places


def device_run(folder, task, device="cuda", **keys):
    given = job(**{"until": {"epochs": 2}, "batch": 6} | keys)
    events = []
    record = RunRecorder(folder, given, events.append)
    scheduler = partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.9)
    setup = LearnerSetup(task, torch.optim.Adam, scheduler, "step", device)
    return SingleDeviceRun(given, setup, record), events


def test_logged_losses_and_rates_belong_to_their_steps(gpu, tmp_path, monkeypatch):
    monkeypatch.setattr(recorder, "PROGRESS_INTERVAL_S", 0)
    logs = []
    for device in ("cpu", "cuda"):
        training, events = device_run(tmp_path / device, ScriptedTask(), device)
        training.train()
        keys = ("loss", "learning_rate", "samples", "epochs")
        progress = {e["steps"]: [e[k] for k in keys] for e in events if e["kind"] == "progress"}
        logs.append((progress, [e["loss"] for e in events if e["kind"] == "epoch"]))
    (expected, expected_epochs), (found, found_epochs) = logs
    assert found_epochs == pytest.approx(expected_epochs)
    for step in range(1, 10):
        assert found[step] == pytest.approx(expected[step])


@pytest.mark.parametrize("saves_every_step", [False, True])
@pytest.mark.parametrize(
    ("factors", "step"),
    [({4: math.nan}, 4), ({10: math.inf}, 10), ({4: math.nan, 5: ValueError("NaN weights")}, 4)],
    ids=["within an epoch", "at its end", "before an exception"],
)
def test_a_loss_that_is_not_finite_names_its_step_and_is_never_saved(
    gpu, tmp_path, monkeypatch, factors, step, saves_every_step
):
    monkeypatch.setattr(RunRecorder, "is_checkpoint_due", lambda _: saves_every_step)
    training, events = device_run(tmp_path, ScriptedTask(factors))
    saved = []
    monkeypatch.setattr(training.run, "save", lambda data: saved.append(training.num_steps))
    with pytest.raises(NonFiniteError, match=f"at step {step}\\."):
        training.train()
    assert f"at step {step}." in training.fail_by(ValueError()).summary["error"]
    assert saved == ([*range(1, step)] if saves_every_step else [])
    assert not [each for each in events if each["kind"] in ("scores", "epoch")]


def test_an_exception_keeps_the_step_that_was_still_running(gpu, tmp_path):
    training, _ = device_run(tmp_path, ScriptedTask({5: ValueError("a bad sample")}))
    with pytest.raises(ValueError, match="bad sample") as raised:
        training.train()
    training.fail_by(raised.value)
    meta = checkpoint.load(checkpoint.newest_checkpoint(training.run.folder)).meta
    assert (meta["num_steps"], meta["num_summed"]) == (4, 24)


def test_a_step_that_returns_its_loss_reads_it_during_the_backward_pass(gpu):
    learner = ModelLearner(LearnerSetup(ScriptedTask({3: math.nan}), FUSED_ADAM, device="cuda"))
    learner.step(range(8))
    with gpu.count() as counts:
        learner.step(range(8))
    assert counts.stalls == 0, counts.places
    before = learner.vector()
    with pytest.raises(NonFiniteError, match="at step 3"):
        learner.step(range(8))
    assert learner.vector().equal(before)


def float16_learner(factors, optimizer=FUSED_ADAM):
    task = ScriptedTask(factors, precision="float16")
    return ModelLearner(LearnerSetup(task, optimizer, device="cuda"))


def changed_steps(learner, num_steps, **options):
    """Return whether each step changed the weights."""
    changes = []
    for _ in range(num_steps):
        before = learner.vector()
        learner.start_step(range(8), **options).wait()
        changes.append(not learner.vector().equal(before))
    assert learner.vector().isfinite().all()
    return changes


def test_float16_loses_no_first_step_to_a_scale_that_is_too_high(gpu):
    learner = float16_learner(dict.fromkeys(range(100), 1000.0))
    assert all(changed_steps(learner, 8))
    assert learner.task.num_passes > 8


@pytest.mark.parametrize("scale", [None, StepScale(2.0, 0.5, 1.5)])
def test_a_late_overflow_skips_one_step_and_the_next_ones_are_repeated(gpu, scale):
    learner = float16_learner(dict.fromkeys(range(6, 100), 1e4))
    learner.is_judged = True
    learner.gradient_check.count_step = lambda: False
    assert changed_steps(learner, 12, scale=scale) == [True] * 5 + [False] + [True] * 6
    assert [weight for _, weight in learner.gradient_norms] == [8] * 5 + [0] + [8] * 6
    assert all(state["step"] == 11 for state in learner.optimizer.state.values())


def test_an_optimizer_that_cannot_skip_repeats_an_overflowed_batch(gpu):
    learner = float16_learner(dict.fromkeys(range(6, 100), 1e4), torch.optim.Adam)
    assert all(changed_steps(learner, 8))


def test_float16_steps_without_waits_are_those_with_waits(gpu):
    late, waiting = (float16_learner({}, partial(torch.optim.SGD, fused=True)) for _ in range(2))
    start = late.vector()
    for _ in range(8):
        late.start_step(range(8))
        waiting.step(range(8))
    torch.testing.assert_close(late.vector() - start, waiting.vector() - start, rtol=0.01, atol=0)


def test_a_gradient_that_overflows_at_every_scale_stops_the_run(gpu):
    learner = float16_learner(dict.fromkeys(range(6, 100), 1e20))
    with pytest.raises(NonFiniteError, match="any loss scale"):
        changed_steps(learner, 7)


def test_a_late_loss_in_float16_names_the_remedy(gpu):
    with pytest.raises(NonFiniteError, match=r"The loss is nan.*COTERIE_PRECISION"):
        changed_steps(float16_learner({7: math.nan}), 7)


def test_peers_get_a_streamed_gradient_only_after_it_is_unscaled(gpu, monkeypatch):
    monkeypatch.setattr("coterie.sync.fragments.BUCKET_BYTES", 16)
    learner = float16_learner(dict.fromkeys(range(100), 1000.0))
    sent = []
    buffer = learner.next_send_buffer()
    learner.stream_gradient(range(8), buffer, 1.0, lambda bucket: sent.append(bucket.clone()))
    assert len(sent) > 1
    assert torch.cat(sent[::-1]).equal(learner.gradient_vector())
