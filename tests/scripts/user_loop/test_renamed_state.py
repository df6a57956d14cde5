"""After a failure or a resume, a script's changed number is either restored or named."""

import runpy

import pytest

from coterie.scripts.user_loop.api import SingleAgent
from coterie.transport.control.messages import SendState
from tests.support.script_threads import STOP, failure, group, late_start, offer, run_agents, steps

SCRIPT = """
import math, time, types
from torch.nn.functional import mse_loss
from tests.support.plain_loops import prepared

def train(me, num_epochs=4):
    model, optimizer, loader = prepared(me)
    own = types.SimpleNamespace()
    {name} = {start}
    for epoch in me.epochs(num_epochs):
        started = time.time()
        for {target} in {batches}:
            optimizer.zero_grad()
            loss = mse_loss(model(x), y)
            loss.backward()
            shown = loss.item()
            optimizer.step()
            {in_step}
        size = model.weight.norm()
        {in_epoch}
        line = epoch, loss, shown, size, time.time() - started
    return {name}
"""
LOOPS = {
    "plain": {"target": "x, y", "batches": "loader"},
    "enumerated": {"target": "index, (x, y)", "batches": "enumerate(loader)"},
}


def script(folder, name, loop="plain", start="math.inf", in_step="pass", in_epoch=None):
    in_epoch = in_epoch or "NAME = min(NAME, epoch + size.item())"
    parts = {"start": start, "in_step": in_step, "in_epoch": in_epoch, **LOOPS[loop]}
    text = SCRIPT.format(name=name, **parts).replace("NAME", name)
    (path := folder / "train.py").write_text(text)
    return runpy.run_path(str(path), run_name="train")["train"]


def checkpoint(train, first, stop, files=None):
    save = SendState(group_version=1, ticket=stop, includes_model=True)
    start = [offer(1, first // 4)] if first else []
    orders = [group(1, "a"), *start, *steps(1, first, stop, {"a": 8}), save]
    return run_agents(train, {"a": orders}, files)[0].checkpoint


def resume(train, files, at):
    rest = [group(1, "a"), offer(1, at // 4), *steps(1, at, 16, {"a": 8}), offer(1, 4), STOP]
    return run_agents(train, {"a": rest}, files)[0]


RECOVERIES = {
    "late": lambda train: late_start(train, 10)[1],
    "failure": lambda train: failure(train, 10)[1],
    "resume": lambda train: resume(train, checkpoint(train, 0, 10), 10),
}


def named(agent):
    return [text.partition("a resume: ")[2].partition(". If")[0] for text in agent.warnings]


@pytest.mark.slow
@pytest.mark.parametrize("recovery", RECOVERIES)
@pytest.mark.parametrize("loop", LOOPS)
def test_the_best_loss_is_restored_and_the_minimal_one_is_named(tmp_path, loop, recovery):
    best = RECOVERIES[recovery](train := script(tmp_path, "best_loss", loop))
    assert (best.result, best.warnings) == (pytest.approx(train(SingleAgent())), [])
    renamed = RECOVERIES[recovery](script(tmp_path, "min_loss", loop))
    assert renamed.result != pytest.approx(best.result)
    assert named(renamed) == ["`min_loss`"]


@pytest.mark.parametrize(
    ("name", "parts"),
    [
        ("own.lowest", {}),
        ("lowest", {"start": "None", "in_epoch": "NAME = NAME or size.item()"}),
        ("lowest", {"in_epoch": "NAME = min(NAME, epoch + size)"}),
        ("patience", {"start": "5", "in_epoch": "NAME -= 1"}),
    ],
    ids=["attribute", "unset", "tensor", "integer"],
)
def test_other_kinds_of_numbers_are_named(tmp_path, name, parts):
    assert named(RECOVERIES["resume"](script(tmp_path, name, **parts))) == [f"`{name}`"]


@pytest.mark.parametrize("name", ["best_total", "total"])
def test_a_sum_that_counts_a_repeated_step_twice_is_named(tmp_path, name):
    train = script(tmp_path, name, start="0.5", in_step="NAME += 8", in_epoch="pass")
    survivor, _ = failure(train, 10)
    expected = (128.5, []) if name == "best_total" else (136.5, ["`total`"])
    assert (survivor.result, named(survivor)) == expected


def test_a_number_is_named_again_after_a_second_resume(tmp_path):
    train = script(tmp_path, "lowest", in_epoch="NAME = 1.0 if epoch == 0 else NAME")
    files = checkpoint(train, 0, 6)
    train = script(tmp_path, "lowest", start="1.0", in_epoch="NAME = min(NAME, 2.0)")
    files = checkpoint(train, 6, 10, files)
    assert named(resume(script(tmp_path, "lowest"), files, 10)) == ["`lowest`"]


@pytest.mark.parametrize(
    ("old", "new", "parts"),
    [
        ("best_loss", "best_score", {}),
        ("own.best", "own.best_score", {}),
        ("step", "num_steps", {"start": "0", "in_step": "NAME += 1", "in_epoch": "pass"}),
    ],
)
def test_a_variable_that_was_renamed_before_a_resume_is_named(tmp_path, old, new, parts):
    files = checkpoint(script(tmp_path, old, **parts), 0, 10)
    assert named(resume(script(tmp_path, new, **parts), files, 10)) == [f"`{old}`"]


def test_state_that_was_registered_under_another_name_is_named(tmp_path):
    parts = {"start": "{'sum': 0.5}; me.register_state(NAME=NAME)", "in_epoch": "NAME['sum'] += 1"}
    files = checkpoint(script(tmp_path, "old", **parts), 0, 10)
    assert resume(script(tmp_path, "old", **parts), files, 10).warnings == []
    assert "the state `old`" in str(resume(script(tmp_path, "new", **parts), files, 10).warnings)
