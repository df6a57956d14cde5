"""What a run does when a joined machine lacks a part of its script's workspace."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie.cluster.workspaces import project_offer
from coterie.cluster.workspaces.messages import LackReport
from coterie.cluster.workspaces.packages import Packages
from coterie.cluster.workspaces.tree import name_of
from coterie.errors import JobError
from coterie.launch.processes.project_service import ProjectService
from coterie.launch.start.choose_trainer import launch, script_job
from coterie.rounds.coordinator.state.base_run import Outbox

KEYS = ["agents.remote=1", "engine.inputs=[settings.json]"]


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(project_offer, "find_packages", lambda *_: Packages())
    for name in ("train.py", "settings.json", "labels.txt"):
        Path(name).write_text("1")
    return script_job(Path("train.py"), [], {}, KEYS)


@pytest.mark.parametrize(("has_trained", "outcome"), [(False, "rejected"), (True, "failed")])
def test_a_machine_that_misses_a_file_leaves_or_fails_the_run(job, has_trained, outcome):
    calls = []
    run = SimpleNamespace(
        membership=SimpleNamespace(members={"pi": None}),
        outbox=Outbox(),
        visitors=set(),
        is_remote=lambda name: name == "pi",
        is_training_on=lambda name: has_trained,
        fail=lambda text: calls.append(("failed", text)),
    )
    coordinator = SimpleNamespace(run=run, reject=lambda _, t, __: calls.append(("rejected", t)))
    service = ProjectService(job, Path("runs/train"))
    service._on_report("pi", LackReport(files=[name_of("labels.txt"), name_of("none")]).encode())
    service.tick(coordinator, 0.0)
    text = "The script has looked for labels.txt, which pi lacks. Send it with --input."
    assert calls == [(outcome, text)]


def test_inputs_are_not_sent_by_a_run_that_keeps_its_code(job):
    with pytest.raises(JobError, match="which this run does not offer"):
        launch(job, Path("runs"), None, print)
    assert not Path("runs").exists()
