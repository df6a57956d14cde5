"""Importing libraries before the fork never changes what the user's code does."""

import sys
from contextlib import nullcontext

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.launch.jobs import command_job
from coterie.launch.processes import preload
from coterie.launch.start import early_imports
from coterie.launch.start.early_imports import FORK_VARIABLE, fork_server
from coterie.machine.processes.fork_safety import fork_hazard


@pytest.mark.parametrize("line", ["os.environ['HF_HOME'] = 'x'", "import mine", "from . import a"])
def test_nothing_is_imported_after_code_that_may_set_a_variable(line):
    source = f"'Trains.'\nimport os, torch\n{line}\nimport transformers"
    assert list(preload.leading_imports(source)) == ["torch:"]


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("", ""),
        ("import random; random.random()", "draws random numbers"),
        ("import its_helper", "also one of your modules"),
    ],
)
def test_an_import_with_visible_effects_prevents_forking(tmp_path, monkeypatch, code, reason):
    for folder in ("site", "own"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "its_helper.py").touch()
    (tmp_path / "site/a_library.py").write_text(code)
    (tmp_path / "own/train.py").write_text("import a_library")
    monkeypatch.syspath_prepend(tmp_path / "site")
    monkeypatch.setattr(preload, "LIBRARIES", {"a_library"})
    found = preload.import_libraries(tmp_path / "own/train.py")
    sys.modules.pop("its_helper", None)
    assert sys.modules.pop("a_library")
    assert reason in found if reason else not found


def test_an_open_gpu_prevents_forking(tmp_path):
    for folder in ("task", "fd"):
        (tmp_path / folder).mkdir()
    (tmp_path / "fd/5").symlink_to("/dev/nvidiactl")
    assert "accelerator" in fork_hazard(tmp_path)


@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_other_systems_have_no_fork_server(platform, monkeypatch):
    monkeypatch.setattr(sys, "platform", platform)
    with fork_server("task") as server:
        assert server is None


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="forks")
@pytest.mark.parametrize("setting", ["on", "off"])
def test_agents_are_forked_unless_that_is_turned_off(desk, monkeypatch, setting):
    monkeypatch.setenv(FORK_VARIABLE, setting)
    command = desk.start("train", desk.job(until={"minutes": 5}), "--runs", desk.runs)
    assert desk.await_event(lambda event: event["kind"] in ("work", "error"))["kind"] == "work"
    assert (preload.__name__ in desk.agent("agent-0").parent().cmdline()) == (setting == "on")
    command.terminate()
    assert desk.finish(command).code == 130
    assert not desk.await_empty()


@pytest.mark.parametrize(
    ("agents", "is_started"),
    [("{remote: 1}", True), ("{local: 0, remote: 2}", False), ("2", True), ("1", False)],
)
def test_a_local_agent_of_a_group_imports_before_the_job_is_loaded(
    tmp_path, monkeypatch, agents, is_started
):
    started = []
    monkeypatch.setattr(early_imports, "fork_server", lambda *words: started.append(words))
    (tmp_path / "job.yaml").write_text(f"agents: {agents}")
    early_imports.fork_server_for_file(tmp_path / "job.yaml", [])
    assert bool(started) == is_started


@pytest.mark.parametrize(("model", "workload"), [("org/encoder", "pretrained"), ("own:net", "")])
def test_all_machines_import_for_a_pretrained_model_while_its_job_is_written(
    tmp_path, monkeypatch, model, workload
):
    def record(*words):
        announced.append(words[-1])
        return nullcontext()

    announced = []
    monkeypatch.setattr(early_imports, "granted_cores", lambda: 2)
    monkeypatch.setattr(early_imports, "fork_server", record)
    monkeypatch.setattr(command_job, "inviting_before_job", record)
    monkeypatch.setattr(command_job, "write_data_job", lambda *_: sys.exit(3))
    result = CliRunner().invoke(app, ["train", str(tmp_path), "--model", model, "--invite"])
    assert result.exit_code == 3
    assert announced == [workload] * (2 if workload else 1)
