"""A queued server computes only on the devices of its pool."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.launch.inference.placement import Placement
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.launch.inference.settings_json import dump_settings
from coterie.machine.processes.child_process import EXIT_INTERRUPTED
from coterie.pool import queued_inference
from coterie.pool.queue import Queue, Submission
from coterie.serving.loading.source import Source


@pytest.fixture(autouse=True)
def project(desk, monkeypatch):
    monkeypatch.chdir(desk.folder)
    monkeypatch.setenv("COTERIE_POOL", str(desk.folder / ".pool"))
    desk.job(agents=None)


@pytest.mark.parametrize("root", ["", "frozen.code"])
def test_the_agents_of_a_split_model_are_devices_of_the_pool(root, monkeypatch):
    placements = []

    def serve(sources, settings, report):
        settings.check_start(len(sources))
        placements.append(settings.place(Source(Path("chat"), "chat", None)))

    monkeypatch.setattr(queued_inference, "serve", serve)
    inference = dump_settings(["chat"], ServeSettings(agents=2), ServeSettings)
    server = Submission(words=["serve"], folder=".", run_folder="a", inference=inference, root=root)
    (entry,) = Queue().add([server], 0)
    assert queued_inference.infer(entry, "127.0.0.1:0", Path("keys")) == (EXIT_INTERRUPTED, "")
    assert placements == [Placement("split", num_local=0)]


def test_agents_are_refused_at_submission_unless_the_model_is_a_language_model():
    runner = CliRunner()
    assert runner.invoke(app, ["submit", "train", "job.yaml"]).exit_code == 0
    result = runner.invoke(app, ["submit", "serve", "small", "--agents", "2"])
    assert result.exit_code == 2
    assert "Remove --agents" in result.stderr
    assert not Path("runs/serve-small").exists()
    assert runner.invoke(app, ["submit", "serve", "small"]).exit_code == 0
    assert len(Queue().entries()) == 2
