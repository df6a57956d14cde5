"""A script runs as an agent, with a coordinator that is a list of orders."""

from __future__ import annotations

import json
import textwrap
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.messages import OUT_OF_MEMORY, CodeRaised, ScriptEndedEarly
from coterie.config.best_metric import BestMetric
from coterie.config.job import Script
from coterie.config.user_code import write_sources
from coterie.errors import JobError, TrainingError
from coterie.machine.limits.cpu_quota import CpuGrant
from coterie.rounds.agents.runtime.raised_error import AgentFailed
from coterie.runs.checkpoints.best_weights import BEST_FILE, known_value, read_score
from coterie.scripts.user_loop import loop
from coterie.scripts.user_loop.api import SingleAgent
from coterie.scripts.user_loop.output.script_files import ScriptFiles, ScriptStatus
from coterie.scripts.user_loop.tracked_script import open_run
from tests.support.ordered_scripts import (
    MEMBERSHIP,
    STOP,
    Orders,
    block,
    offer_epoch,
    run,
)

HEAD = """
import sys
import torch
from torch.utils.data import DataLoader, TensorDataset
import coterie
me = coterie.join()
model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
pairs = TensorDataset(torch.ones(8, 4), torch.zeros(8, dtype=torch.long))
model, optimizer, loader = me.prepare(model, optimizer, DataLoader(pairs, batch_size=4))
"""
LOOP = """
num = 0
for number in me.epochs(int(sys.argv[1])):
    for x, y in loader:
        loss = torch.nn.functional.cross_entropy(model(x), y)
        loss.backward()
        me.report_loss(loss)
        optimizer.step()
        num += len(x)
    me.print("pass", number, num)
me.print("stopped" if me.should_stop else "done")
"""
SCHEDULE = "scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)\n"


@pytest.fixture(autouse=True)
def _one_thread() -> Any:
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


ROLLOUTS = """
import torch, coterie
me, model = coterie.join(), torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
for number, num_steps in me.rollouts(model, optimizer, 2, 8):
    for _ in range(3):
        optimizer.zero_grad()
        (5 * model.weight.sum()).backward()
        torch.nn.utils.clip_grad_value_(model.parameters(), 1.0)
        optimizer.step()
    me.print(number, num_steps, model.weight.item())
"""


def test_rollouts_have_the_leased_steps_and_the_script_steps_itself(tmp_path: Path) -> None:
    local = {"strategy": "chain(Every(1), Reduce(), Outer(1.0))", "shares": {"agent-0": 8}}
    whole = block(1).model_copy(update=local)
    part = block(2, 1).model_copy(update={**local, "spans": ((0, 3),)})
    orders = Orders(MEMBERSHIP, offer_epoch(0), whole, offer_epoch(1), part, offer_epoch(2), STOP)
    assert run(tmp_path, ROLLOUTS, orders) == "the script ended"
    assert orders.sent[0].needs_closure
    assert [line for line in orders.kinds() if " " in line] == ["0 8 -3.0", "1 3 -6.0"]


def test_rollouts_alone_have_all_steps(capsys: pytest.CaptureFixture[str]) -> None:
    exec(ROLLOUTS, {})
    assert capsys.readouterr().out.splitlines() == ["0 8 -3.0", "1 8 -6.0"]


def test_a_script_learns_its_batches_and_the_worker_stays_to_the_end(tmp_path: Path) -> None:
    orders = Orders(
        MEMBERSHIP, offer_epoch(0), block(1), offer_epoch(1), block(3, 1), offer_epoch(2), STOP
    )
    assert run(tmp_path, HEAD + LOOP, orders, "2") == "the script ended"
    kinds = [kind for kind in orders.kinds() if kind != "round-report"]
    assert kinds == [
        *("task-ready", "group-formed", "user-epoch-started", "batch-division", "pass 0 8"),
        *("user-epoch-started", "pass 1 16", "done"),
        *("user-loop-ended", "user-loop-ended", "goodbye"),
    ]
    losses = [message.loss for message in orders.sent if isinstance(message, messages.RoundReport)]
    assert losses
    assert all(0 < loss < 10 for loss in losses)
    assert orders.sent[0].batch == 4


def test_a_script_s_agent_reports_its_granted_cores(tmp_path: Path) -> None:
    orders = Orders(messages.ProbeSteps(batch_sizes=(1, 4), seconds=0.0), STOP)
    run(tmp_path, HEAD + LOOP, orders, "1")
    (probed,) = (message for message in orders.sent if isinstance(message, messages.StepProfile))
    assert probed.cores == pytest.approx(CpuGrant(torch.get_num_threads()).cores())


def test_a_run_that_stops_lets_the_script_end(tmp_path: Path) -> None:
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP)
    run(tmp_path, HEAD + LOOP, orders, "100")
    assert orders.kinds()[-3:] == ["pass 0 8", "stopped", "goodbye"]
    assert "user-loop-ended" not in orders.kinds()


def test_a_batch_read_before_the_loop_is_still_learned(tmp_path: Path) -> None:
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), offer_epoch(1), STOP)
    look = "x, y = next(iter(loader))\n"
    assert run(tmp_path, HEAD + look + LOOP, orders, "1") == "the script ended"
    assert "pass 0 8" in orders.kinds()


def test_an_endless_loop_ends_with_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "MAX_LATE_EPOCHS", 3)
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP)
    endless = LOOP.replace("for number in me.epochs(int(sys.argv[1]))", "while number := 1")
    assert run(tmp_path, HEAD + endless, orders) == "the script ended"
    assert orders.kinds()[-1] == "goodbye"


def test_scripts_agree_on_plain_values_at_each_place_of_an_epoch(tmp_path: Path) -> None:
    body = """
for number in me.epochs(2):
    for x, y in loader:
        model(x).sum().backward()
        optimizer.step()
    me.print(me.agree(torch.tensor(1.5)), me.agree({"best": [1, None]}))
me.agree(torch.ones(2))
"""
    orders = Orders(
        MEMBERSHIP, offer_epoch(0), block(1), offer_epoch(1), block(3, 1), offer_epoch(2), STOP
    )
    assert "me.agree cannot share a Tensor" in run(tmp_path, HEAD + body, orders)
    assert list(orders.shared) == ["1.0", "1.1", "2.0", "2.1"]
    assert orders.kinds().count("2.5 {'best': [2, None]}") == 2
    early = Orders(MEMBERSHIP, offer_epoch(0), STOP)
    assert "before the first epoch" in run(tmp_path, HEAD + "me.agree(1)\n" + LOOP, early, "1")


def test_an_error_beside_a_script_that_has_ended_is_shown(tmp_path: Path) -> None:
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), offer_epoch(1))  # then it finds no more
    assert run(tmp_path, HEAD + LOOP, orders, "1") == (
        "the script raised IndexError: pop from an empty deque"
    )
    assert "IndexError: pop from an empty deque" in orders.sent[-1].traceback


def test_a_late_agent_begins_in_the_current_epoch(tmp_path: Path) -> None:
    orders = Orders(MEMBERSHIP, offer_epoch(5), block(9, 5), offer_epoch(6), STOP)
    run(tmp_path, HEAD + LOOP, orders, "6")
    assert [kind for kind in orders.kinds() if kind.startswith("pass")] == ["pass 5 8"]


@pytest.mark.parametrize("back_in", [1, 2])
def test_an_agent_that_was_left_out_reports_no_epoch_that_others_ended(
    tmp_path: Path, back_in: int
) -> None:
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1, back_in), offer_epoch(back_in + 1), STOP)
    text = HEAD + LOOP.replace("    me.print(", "    me.score(merit=number)\n    me.print(", 1)
    run(tmp_path, text, orders, str(back_in + 1))
    assert [kind.split()[1] for kind in orders.kinds() if kind[:5] == "pass "] == [str(back_in)]
    scores = [m.metrics for m in orders.sent if isinstance(m, messages.Scores)]
    assert scores == [{"merit": back_in}]


@pytest.mark.parametrize(("metric", "num_lines"), [("val_loss", 0), ("wobble", 1)])
def test_a_script_alone_keeps_its_lowest_error(tmp_path, monkeypatch, capsys, metric, num_lines):
    monkeypatch.chdir(tmp_path)
    exec(HEAD + f"for value in (3.0, 2.0, 1.0, 1.5):\n    me.score({metric}=value)", {})
    open_run.close()
    assert read_score(next(tmp_path.glob("runs/*/best.safetensors"))).value == 1.0
    assert capsys.readouterr().err.count(f"lowest `{metric}`") == num_lines


def test_a_script_resumes_from_a_checkpoint(tmp_path: Path) -> None:
    save = messages.SendState(group_version=1, ticket=2, includes_model=True)
    tell = "me.print(model.weight.sum().item())"
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), save, offer_epoch(1), STOP)
    run(tmp_path, HEAD + LOOP + tell, orders, "1")
    assembly = FileAssembler()
    for message in orders.sent:
        if isinstance(message, messages.StateChunk):
            assembly.add(message)
    again = Orders(MEMBERSHIP, offer_epoch(1), STOP)
    run(tmp_path, HEAD + LOOP + tell, again, "1", files=assembly.files)
    (settled,) = [m for m in again.sent if isinstance(m, messages.GroupFormed)]
    assert settled.round == 2
    said = [
        [m.text for m in o.sent if isinstance(m, messages.ScriptOutput)][-1]
        for o in (orders, again)
    ]
    assert said[0] == said[1]


PREPARE = "model, optimizer, loader = me.prepare("


@pytest.mark.slow
@pytest.mark.filterwarnings("error:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize("scheduled", ["prepared", "made before", "made after"])
def test_a_schedule_by_passes_moves_between_a_stop_and_the_next_pass(
    tmp_path: Path, scheduled: str
) -> None:
    text = HEAD
    if scheduled == "prepared":
        text = HEAD.replace(PREPARE, SCHEDULE + "scheduled = me.prepare(")
        text = text.replace("batch_size=4))", "batch_size=4), scheduler)")
        text += "model, optimizer, loader, scheduler = scheduled\n"
    elif scheduled == "made before":
        text = HEAD.replace(PREPARE, SCHEDULE + PREPARE)
    else:
        text += SCHEDULE
    text += LOOP.replace(
        'me.print("pass", number, num)',
        'me.print("pass", number, optimizer.param_groups[0]["lr"])\n    scheduler.step()',
    )
    save = messages.SendState(group_version=1, ticket=2, includes_model=True, runs_on=True)
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), save, STOP)
    run(tmp_path, text, orders, "3")
    assembly = FileAssembler()
    for message in orders.sent:
        if isinstance(message, messages.StateChunk):
            assembly.add(message)
    again = Orders(
        MEMBERSHIP, offer_epoch(1), block(3, 1), offer_epoch(2), block(5, 2), offer_epoch(3), STOP
    )
    run(tmp_path, text, again, "3", files=assembly.files)
    passes = [kind for kind in orders.kinds() + again.kinds() if kind.startswith("pass")]
    assert passes == ["pass 0 0.1", "pass 1 0.05", "pass 2 0.025"]


def test_a_script_saves_and_loads_its_own_file_before_the_first_pass(tmp_path: Path) -> None:
    path = tmp_path / "state"
    keep = f"me.save({str(path)!r}, number=7)"
    run(
        tmp_path,
        HEAD + LOOP + keep,
        Orders(MEMBERSHIP, offer_epoch(0), block(1), offer_epoch(1), STOP),
        "1",
    )
    load = f"me.print(me.load({str(path)!r}))\n"
    orders = Orders(MEMBERSHIP, offer_epoch(0), STOP)
    run(tmp_path, HEAD + load + LOOP, orders, "0")
    assert "{'number': 7}" in orders.kinds()
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), offer_epoch(1), STOP)
    assert "calls me.load after training has begun" in run(
        tmp_path, HEAD + LOOP + load, orders, "1"
    )


def test_a_file_with_a_scheduler_loads_without_one(tmp_path: Path) -> None:
    alone = SingleAgent()
    model = torch.nn.Linear(4, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    alone.prepare(model, sgd, DataLoader([0.5]), StepLR(sgd, 1))
    alone.save(tmp_path / "state")
    load = f"me.load({str(tmp_path / 'state')!r})\n"
    assert (
        run(tmp_path, HEAD + load + LOOP, Orders(MEMBERSHIP, offer_epoch(0), STOP), "0")
        == "the script ended"
    )


PLAIN_LOOP = """
print("before")
for number in me.epochs(2):
    for x, y in loader:
        loss = torch.nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
    print("pass", number)
    me.score(accuracy=SCORES[number])
    torch.save(model.state_dict(), "model.pt")
"""


def test_plain_prints_losses_scores_and_files_reach_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), offer_epoch(1), block(3, 1), STOP)
    text = 'print("early")\n' + HEAD + "SCORES = [0.9, 0.8]\n" + PLAIN_LOOP
    assert run(tmp_path, text, orders) == "the script ended"
    kinds = orders.kinds()
    assert [kind for kind in kinds if kind in ("early", "before", "pass 0", "pass 1")] == [
        *("early", "before", "pass 0", "pass 1")
    ]
    reports = [m for m in orders.sent if isinstance(m, messages.RoundReport)]
    assert 0 < reports[0].loss < 2
    scores = [m for m in orders.sent if isinstance(m, messages.Scores)]
    assert [(s.metrics["accuracy"], s.has_best_weights) for s in scores] == [
        (0.9, True),
        (0.8, False),
    ]
    assert [m.file for m in orders.sent if isinstance(m, messages.StateChunk)] == [BEST_FILE]
    assert torch.load(tmp_path / "model.pt").keys() == {"weight", "bias"}
    assert not list(tmp_path.glob(".*.partial"))


def test_a_script_that_runs_alone_keeps_its_best_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["train.py"])
    for values in ([0.9, 0.95, 0.94], [0.5]):
        alone, model = SingleAgent(), torch.nn.Linear(4, 2)
        sgd = torch.optim.SGD(model.parameters(), lr=0.1)
        alone.prepare(model, sgd, DataLoader([0.5]))
        for value in values:
            alone.score(accuracy=value)
    kept = {
        folder.name: known_value(folder, BestMetric(metric="accuracy"))
        for folder in (tmp_path / "runs").iterdir()
    }
    assert kept == {"train": 0.95, "train-2": 0.5}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("import coterie", "It must call coterie.join"),
        (HEAD, "iterate over the prepared loader"),
        (HEAD + "me.prepare(model, optimizer, loader)", "calls me.prepare more than once"),
    ],
)
def test_a_script_that_does_not_use_the_loader_is_refused(
    tmp_path: Path, text: str, words: str
) -> None:
    orders = Orders()
    assert words in run(tmp_path, text, orders)
    (refused,) = orders.sent
    assert isinstance(refused, messages.JobRefused)
    assert words in refused.reason


def test_a_script_that_misuses_its_loader_ends_the_run(tmp_path: Path) -> None:
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP)
    text = HEAD + "for x, y in loader: model(x).sum().backward()"
    assert "optimizer.step() was due after 1" in run(tmp_path, text, orders)
    assert isinstance(orders.sent[-1], messages.RunFailed)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("1 / 0", "the script raised ZeroDivisionError: division by zero"),
        ("open('nowhere')", "FileNotFoundError"),
        ("raise SystemExit(3)", "the script ended by itself with 3"),
        ("def :", "SyntaxError"),
    ],
)
def test_an_error_before_training_refuses_the_script(tmp_path: Path, text: str, words: str) -> None:
    orders = Orders()
    assert words in run(tmp_path, text, orders)
    (refused,) = orders.sent
    assert isinstance(refused, messages.JobRefused)
    assert words in refused.reason


PASSES = """
for number in {}:
    for x, y in loader:
        loss = torch.nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
    me.print(number, len(x), loss.item())
me.print(loss.item())
"""


def test_an_error_without_a_batch_ends_that_agent_alone(tmp_path: Path) -> None:
    orders = Orders(STOP)  # not needed, or interrupted
    run(tmp_path, HEAD + PASSES.format("me.epochs(3)"), orders)
    unused, bye = orders.sent[-2:]
    assert isinstance(unused, ScriptEndedEarly)
    assert unused.reason == (
        "the script raised NameError: name 'loss' is not defined, before it was given a batch"
    )
    assert unused.output.startswith("Traceback")
    assert bye == messages.Goodbye()


def test_a_late_script_with_its_own_epoch_count_finds_no_empty_epoch(tmp_path: Path) -> None:
    orders = Orders(MEMBERSHIP, offer_epoch(2), block(1, data_epoch=2), offer_epoch(3), STOP)
    assert run(tmp_path, HEAD + PASSES.format("range(3)"), orders) == "the script ended"
    said = [m.text.split()[:2] for m in orders.sent if isinstance(m, messages.ScriptOutput)]
    assert said[:2] == [["1", "4"], ["2", "4"]]  # of the first pass others have told


STREAM = """
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter([(torch.ones(4), 0)] * 8)
pairs = Stream()
"""


def test_a_script_that_refuses_its_arguments_reports_its_output(tmp_path: Path) -> None:
    orders = Orders()
    text = "import argparse\nargparse.ArgumentParser('train.py').parse_args()"
    run(tmp_path, text, orders, "--bogus")
    usage, _, refused = orders.sent
    assert refused.reason == (
        "the script ended by itself with 2: train.py: error: unrecognized arguments: --bogus"
    )
    assert usage.text.startswith("usage: train.py")


def test_a_script_that_ends_on_purpose_before_training_is_no_failure(tmp_path: Path) -> None:
    orders = Orders()
    text = "import argparse\nargparse.ArgumentParser('train.py').parse_args()"
    assert run(tmp_path, text, orders, "--help") == "the script ended"
    usage, unused, bye = orders.sent
    assert (unused.reason, usage.text.splitlines()[0]) == ("", "usage: train.py [-h]")
    assert bye == messages.Goodbye()


def raised_by(folder: Path, text: str) -> CodeRaised:
    """What the coordinator learns of an exception, where others go on without this agent."""
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), messages.Stop(reason="", at_once=True))
    with pytest.raises(AgentFailed):
        run(folder, HEAD + text, orders)
    assert "run-failed" not in orders.kinds()
    (message,) = [message for message in orders.sent if isinstance(message, CodeRaised)]
    return message


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("CUDA error: invalid device ordinal", "sees only its own GPU"),
        ("Attempting to deserialize object on CUDA device 1 but", "sees only its own GPU"),
        ("Expected all tensors to be on the same device, but found", "COTERIE_DEVICE=cpu"),
        ("Input type (torch.FloatTensor) and weight type (torch.cuda.FloatTensor)", "me.device"),
    ],
)
def test_a_wrong_device_has_a_remedy_before_and_during_training(tmp_path, text, remedy) -> None:
    failure = f"raise RuntimeError({text!r})"
    assert remedy in run(tmp_path, failure, Orders())
    assert remedy in raised_by(tmp_path, f"for x, y in loader:\n    {failure}").remedy


def test_an_exception_in_a_step_is_reported_with_its_traceback(tmp_path: Path) -> None:
    message = raised_by(tmp_path, "for x, y in loader: print(undefined)")
    assert message.reason == "NameError: name 'undefined' is not defined"
    assert message.place == "NameError in train.py:11"
    assert not message.is_certain_elsewhere, "others get the same samples, and may raise the same"
    _, first, *_, last = message.traceback.splitlines()
    assert first.strip().startswith(f'File "{tmp_path / "train.py"}", line 11')
    assert last == message.reason


def test_others_would_raise_between_steps_too_late(tmp_path: Path) -> None:
    text = "for x, y in loader:\n    model(x).sum().backward()\n    optimizer.step()\n    1 / 0"
    assert raised_by(tmp_path, text).is_certain_elsewhere


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "place"),
    [
        ("MemoryError()", OUT_OF_MEMORY),
        ("RuntimeError('DataLoader worker (pid 7) is killed by signal: Killed.')", OUT_OF_MEMORY),
        ("OSError('disk full')", "OSError in train.py:14"),
    ],
)
def test_an_error_of_the_machine_may_be_its_own(tmp_path: Path, fault: str, place: str) -> None:
    text = "for x, y in loader:\n    model(x).sum().backward()\n    optimizer.step()\n    raise "
    message = raised_by(tmp_path, text + fault)
    assert (message.place, message.is_certain_elsewhere) == (place, False)


@pytest.mark.parametrize("path", ["nowhere/accuracy.json", "."])
def test_a_wrong_path_is_the_script_s_error(tmp_path: Path, path: str) -> None:
    text = "for x, y in loader:\n    model(x).sum().backward()\n    optimizer.step()\n    "
    message = raised_by(tmp_path, text + f"open({str(tmp_path / path)!r}, 'w')")
    assert message.is_certain_elsewhere


def test_a_lost_coordinator_is_raised_in_the_loop(tmp_path: Path) -> None:
    orders = Orders(
        MEMBERSHIP, offer_epoch(0), block(1), messages.Stop(reason="no word", at_once=True)
    )
    orders.lost_reason = "no word"
    with pytest.raises(TrainingError, match="no word"):
        run(tmp_path, HEAD + LOOP, orders, "2")


def test_a_different_script_on_another_machine_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "train.py"
    path.write_bytes(b"1\r\n")
    script = Script.from_path(path, [])
    path.write_bytes(b"1\n")  # the same, as it is shipped
    assert script.locate(str(tmp_path)) == path
    path.write_text("2")
    with pytest.raises(JobError, match=r"differs from the script with which the run was started"):
        script.locate(str(tmp_path))
    path.unlink()
    with pytest.raises(JobError, match="There is no script at"):
        script.locate(str(tmp_path))


def trained_state(folder: Path, text: str) -> list[messages.StateChunk]:
    """The chunks of the state that an agent has after one epoch of a script."""
    save = messages.SendState(group_version=1, ticket=2, includes_model=True)
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), save, offer_epoch(1), STOP)
    run(folder, text, orders, "1", str(folder / "trained.pt"))
    return [message for message in orders.sent if isinstance(message, messages.StateChunk)]


SAVE = "torch.save(model.state_dict(), sys.argv[2])\n"
LEFT_OUT = messages.Membership(version=1, members=("agent-1",))
RANGE_LOOP = LOOP.replace("me.epochs(", "range(")


@pytest.mark.parametrize("body", [LOOP, RANGE_LOOP])
def test_an_idle_agent_saves_the_final_weights_that_it_receives(tmp_path: Path, body: str) -> None:
    chunks = trained_state(tmp_path, HEAD + body + SAVE)
    run(tmp_path, HEAD + body + SAVE, Orders(LEFT_OUT, *chunks, STOP), "1", str(tmp_path / "idle"))
    torch.testing.assert_close(torch.load(tmp_path / "idle"), torch.load(tmp_path / "trained.pt"))


@pytest.mark.parametrize("body", [LOOP, RANGE_LOOP])
@pytest.mark.parametrize("before", [(LEFT_OUT,), (MEMBERSHIP, offer_epoch(0), block(1))])
def test_a_script_that_is_sent_away_saves_nothing(tmp_path: Path, body: str, before: Any) -> None:
    guarded = textwrap.indent(body + "open(sys.argv[2] + '.txt', 'w').close()\n", "    ")
    text = f"{HEAD}try:{guarded}finally:\n    {SAVE}"
    orders = Orders(*before, messages.Stop(reason="go", at_once=True))
    assert run(tmp_path, text, orders, "3", str(tmp_path / "model")) == "the script ended"
    assert [path.name for path in tmp_path.iterdir()] == ["train.py"]


def test_an_agent_that_catches_up_keeps_the_files_of_epochs_that_it_missed(tmp_path: Path) -> None:
    for number in range(3):
        torch.save("trained", tmp_path / f"{number}.pt")
    text = HEAD + RANGE_LOOP.replace(
        "    me.print(", "    torch.save('mine', f'{sys.argv[2]}/{number}.pt')\n    me.print(", 1
    )
    orders = Orders(MEMBERSHIP, offer_epoch(2), block(9, 2), offer_epoch(3), STOP)
    run(tmp_path, text, orders, "3", str(tmp_path))
    # It has received the weights that epoch 1 ended with.
    assert [torch.load(tmp_path / f"{n}.pt") for n in range(3)] == ["trained", "mine", "mine"]


DRAW = "drawn.append((torch.rand(1).item(), np.random.rand(), random.random()))\n"


@pytest.mark.parametrize("call", ["prepare", "rollouts"])
@pytest.mark.parametrize("seeds_numpy", [False, True])
def test_agents_draw_the_same_numbers_until_they_prepare(
    tmp_path: Path, call: str, seeds_numpy: bool
) -> None:
    start = "import json, random, numpy as np, torch\ndrawn = []\n"
    start += "np.random.seed(1)\n" * seeds_numpy + DRAW
    head = HEAD
    if call == "rollouts":
        head = HEAD[: HEAD.index(PREPARE)] + "me.rollouts(model, optimizer, 1, 8)\n"
    drawn = []
    for name in ("agent-0", "agent-1"):
        orders = Orders()
        run(tmp_path, start + head + DRAW + "me.say(json.dumps(drawn))", orders, name=name)
        drawn.append(json.loads(orders.sent[0].text))
    assert drawn[0][0] == drawn[1][0]
    assert [a == b for a, b in zip(drawn[0][1], drawn[1][1], strict=True)] == [
        *(False, seeds_numpy, False)
    ]


def run_one_epoch(folder: Path, text: str) -> tuple[str, Orders]:
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), offer_epoch(1), STOP)
    orders.orders.extend([MEMBERSHIP.model_copy(update={"version": 2, "at_once": True}), STOP])
    return run(folder, text, orders, "1", num_agents=2), orders


@pytest.mark.parametrize(
    ("exact", "batch_ratio", "is_warned"), [(True, 2, True), (True, 1, False), (False, 2, False)]
)
def test_an_exact_run_warns_if_an_agent_skips_its_share(
    tmp_path, monkeypatch, exact, batch_ratio, is_warned
) -> None:
    monkeypatch.setattr("coterie.rounds.agents.group.step._batch_ratio", lambda *_: batch_ratio)
    body = """
scaler = torch.amp.GradScaler("cpu")
for (x, y), factor in zip(loader, [1.0, torch.inf, 1.0]):
    optimizer.zero_grad()
    scaler.scale(factor * model(x).mean()).backward()
    scaler.step(optimizer)
    scaler.update()
"""
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), offer_epoch(1), STOP, STOP)
    run(tmp_path, HEAD.replace("=4))", '=4), reduction="mean")') + body, orders, exact=exact)
    warnings = [each.text for each in orders.sent if isinstance(each, messages.DataWarning)]
    assert any("skipped its share" in each for each in warnings) == is_warned


HEAD_OPTIMIZER = "head = torch.nn.Linear(2, 2)\nother = torch.optim.Adam(head.parameters())\n"


@pytest.mark.parametrize(
    ("before", "step"),
    [
        (HEAD_OPTIMIZER, "other.step(); optimizer.step()"),
        ("other = torch.optim.Adam(model.parameters())\n", "other.step(); other.zero_grad()"),
    ],
    ids=["of other parameters", "of the model"],
)
def test_an_optimizer_that_was_not_prepared_is_refused(
    tmp_path: Path, before: str, step: str
) -> None:
    reason, _ = run_one_epoch(tmp_path, HEAD + before + LOOP.replace("optimizer.step()", step))
    assert "steps an optimizer (Adam) that did not come from me.prepare" in reason


WRAPPER = """
class Wrapper(torch.optim.Optimizer):
    def step(self):
        optimizer.step()
wrapper = Wrapper(model.parameters(), {})
"""


@pytest.mark.parametrize(
    "step", ["wrapper.step()", "torch.optim.Adam([x.requires_grad_()]).step(); optimizer.step()"]
)
def test_wrappers_and_optimizers_of_inputs_are_accepted(tmp_path: Path, step: str) -> None:
    reason, orders = run_one_epoch(
        tmp_path, HEAD + WRAPPER + LOOP.replace("optimizer.step()", step)
    )
    assert (reason, "pass 0 8" in orders.kinds()) == ("the script ended", True)


def test_a_script_that_never_steps_is_refused(tmp_path: Path) -> None:
    reason, _ = run_one_epoch(tmp_path, HEAD + LOOP.replace("optimizer.step()", "pass"))
    assert "optimizer.step() was due after 1" in reason


def test_a_dataset_whose_length_changes_is_refused(tmp_path: Path) -> None:
    shrink = "pairs.tensors = [t[:4] for t in pairs.tensors]\nnext(iter(loader))\n"
    reason, _ = run_one_epoch(tmp_path, HEAD + LOOP + shrink)
    assert "The length of the dataset changed from 8 to 4 after me.prepare" in reason


def test_another_collate_function_is_used_from_the_next_epoch_on(tmp_path: Path) -> None:
    change = "loader.collate_fn = lambda s: (torch.ones(1, 4), torch.zeros(1).long())\n"
    assert "pass 0 2" in run_one_epoch(tmp_path, HEAD + change + LOOP)[1].kinds()


@pytest.mark.parametrize("body", [LOOP, RANGE_LOOP])
@pytest.mark.parametrize("peek", ["next(iter(loader))\n", "held = iter(loader)\nnext(held)\n"])
def test_an_agent_that_starts_late_may_look_at_a_batch(
    tmp_path: Path, body: str, peek: str
) -> None:
    orders = Orders(MEMBERSHIP, offer_epoch(2), block(9, 2), offer_epoch(3), STOP)
    assert run(tmp_path, HEAD + peek + body, orders, "3") == "the script ended"
    assert f"pass 2 {8 if body is LOOP else 16}" in orders.kinds()


def test_a_script_that_skips_every_partial_batch_is_refused(tmp_path: Path) -> None:
    skipping = LOOP.replace("        loss =", "        if len(x) != 5: continue\n        loss =")
    assert run_one_epoch(tmp_path, HEAD + skipping)[0] == loop.NO_STEP_ERROR


def test_a_member_without_samples_keeps_the_files_of_those_that_trained(tmp_path: Path) -> None:
    path = tmp_path / "average.pt"
    torch.save("trained", path)
    both = messages.Membership(version=1, members=("agent-1", "agent-0"))
    orders = Orders(both, offer_epoch(0), offer_epoch(1), STOP)
    run(tmp_path, HEAD + LOOP + "torch.save('mine', sys.argv[2])", orders, "1", str(path))
    assert "pass 0 4" not in orders.kinds()
    assert torch.load(path) == "trained"


def test_a_file_that_appears_while_an_idle_agent_saves_is_kept(tmp_path: Path) -> None:
    path = tmp_path / "average.pt"

    def save(partial: Path) -> None:
        partial.write_text("mine")
        path.write_text("trained")

    ScriptFiles(lambda: ScriptStatus.BEHIND).write(path, save)
    assert [each.read_text() for each in tmp_path.iterdir()] == ["trained"]


@pytest.mark.parametrize("is_shipped", [False, True])
def test_a_missing_module_has_a_remedy_without_a_guessed_package(tmp_path, is_shipped) -> None:
    if is_shipped:
        write_sources({"train.py": ""}, tmp_path)
    reason = run(tmp_path, "from my_project.settings import RATE", Orders())
    assert "No module named 'my_project'" in reason
    assert "PYTHONPATH" in reason
    assert "pip install" not in reason
    assert ("--input PATH" in reason) == is_shipped
