"""A queued script with one device trains by itself, without a second start."""

import functools

import pytest

from coterie.errors import CoterieError
from coterie.launch.start.choose_trainer import script_job
from coterie.runs.folder.run_folder import RunRefused, open_run_folder
from tests.support import ordered_scripts
from tests.support.ordered_scripts import PLAIN, Orders, Relaunched, run

HEAD = "import os; " + PLAIN
queued_job = functools.partial(script_job, overrides=["agents.in_pool=true"])


@pytest.fixture(autouse=True)
def _in_pool(monkeypatch):
    monkeypatch.setattr(ordered_scripts, "script_job", queued_job)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("os.getenv('RANK', -1); optimizer.step()", ""),
        ("torch.multiprocessing.spawn(print, nprocs=0)", ""),
        ("optimizer.step(); os.environ['RANK']", "KeyError"),
        ("os.getenv('RANK'); optimizer.step(); raise SystemExit(3)", "with 3"),
    ],
)
def test_its_end_is_the_end_of_the_job(tmp_path, text, error):
    run(tmp_path, HEAD + text, orders := Orders())
    (end,) = (each for each in orders.sent if each.kind == "script-ended-early")
    assert (end.is_exit, bool(end.reason), error in end.reason) == (True, bool(error), True)


@pytest.mark.parametrize(
    ("text", "num_agents"), [("int(os.getenv('RANK'))", 1), ("optimizer.step()", 2)]
)
def test_it_starts_again_if_it_needs_a_rank_or_has_several_agents(tmp_path, text, num_agents):
    with pytest.raises(Relaunched):
        run(tmp_path, HEAD + text, Orders(), num_agents=num_agents)


def test_its_run_folder_stays_if_it_fails_before_training(tmp_path):
    (path := tmp_path / "train.py").touch()
    job = queued_job(path, [], {})
    with pytest.raises(CoterieError), open_run_folder(job, tmp_path, None) as folder:
        raise RunRefused("The script raised an exception.")
    assert folder.is_dir()


@pytest.mark.parametrize("num_agents", [1, 2])
def test_work_that_several_agents_repeat_is_refused(tmp_path, num_agents):
    run(tmp_path, "", orders := Orders(), num_agents=num_agents)
    refusals = [each.reason for each in orders.sent if each.kind == "job-refused"]
    assert ["--ranks 1" in each for each in refusals] == [True] * (num_agents > 1)
