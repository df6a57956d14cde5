"""Programs that import a module by its path in an earlier release keep working."""

import importlib
import subprocess
import sys
from pathlib import Path

import pytest

import coterie
from coterie.config.named_code import check_named_code
from coterie.config.user_code import read_sources
from coterie.former_modules import MODULES, current_path, stored_path
from coterie.launch.train import reference_to
from coterie.tasks.building.allowed_calls import check_calls

SOURCES = Path(coterie.__file__).parent


def is_real(name):
    path = SOURCES / name.replace(".", "/")
    return path.with_suffix(".py").exists() or (path / "__init__.py").exists()


def test_each_former_module_leads_to_real_ones():
    assert [name for name in MODULES if is_real(name)] == []
    assert [name for names in MODULES.values() for name in names if not is_real(name)] == []


def test_each_released_module_is_still_found():
    released = Path(__file__).with_name("modules_0.11.0.txt").read_text().split()
    assert [name for name in released if not (name in MODULES or is_real(current_path(name)))] == []


def test_a_module_that_was_split_has_the_names_of_all_parts():
    from coterie.engines.run_folder import RunResult, open_run_folder

    from coterie.launch import result
    from coterie.runs.folder import run_folder

    assert (RunResult, open_run_folder) == (result.RunResult, run_folder.open_run_folder)


def test_modules_of_a_former_package_are_found():
    from coterie.engines.federation import python_api

    assert python_api.federate is coterie.federate


def test_other_modules_are_still_missing():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("coterie.engines.federation.nothing")


@pytest.mark.parametrize(
    ("former", "current"),
    [
        ("agents.user_loop.api", "scripts.user_loop.api"),
        ("agents.user_loop.turns", "scripts.user_loop.steps.turns"),
        ("data.chats", "llm.training_data.chats"),
        ("llm.chats", "llm.training_data.chats"),
        ("agents.ranks.backend.choice", "scripts.ranks.backend.choice"),
        ("agents.adapters.ddp", "scripts.adapters.shared_ddp.patches"),
        ("scripts.adapters.ddp_loop", "scripts.adapters.shared_ddp.loop"),
        ("serving.generation.load", "serving.loading.load_engine"),
        ("tasks.language_model.task", "tasks.fine_tuning"),
    ],
)
def test_a_moved_module_is_loaded_once(former, current):
    module = importlib.import_module(f"coterie.{former}")
    assert module is importlib.import_module(f"coterie.{current}")
    assert module.__spec__.name == f"coterie.{current}"


@pytest.mark.slow
@pytest.mark.processes
def test_a_moved_entry_point_runs_under_its_former_path():
    # Without arguments, the process fails within its own code.
    command = [sys.executable, "-m", "coterie.launch.split_process"]
    errors = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    assert str(Path("launch", "split", "split_process.py")) in errors


@pytest.mark.parametrize("module", ["tasks.language_model.loss", "llm.loss", "llm.training.loss"])
def test_a_second_move_does_not_change_the_path_in_jobs(module):
    assert stored_path(f"coterie.{module}") == "coterie.tasks.language_model.loss"


def test_a_moved_module_is_still_an_attribute_of_the_tasks(monkeypatch):
    from coterie import tasks

    monkeypatch.delitem(vars(tasks), "clusters", raising=False)
    assert tasks.clusters.KMeans is coterie.KMeans
    assert not hasattr(tasks, "nothing")


@pytest.mark.parametrize("module", ["tasks.clusters", "tasks.unsupervised.clusters"])
def test_a_job_names_a_moved_module_by_either_path(module):
    task = dict.fromkeys(("model", "train", "test"), f"coterie.{module}:KMeans")
    job = coterie.Job(name="x", task=task, optimizer="torch.optim:SGD", batch=1, until={"steps": 1})
    check_named_code(job)
    check_calls(job, (), ())
    assert read_sources(job) == {}
    assert reference_to(coterie.KMeans)["call"] == "coterie.tasks.clusters:KMeans"
