"""A script or a job's code never gets a library's module in place of its own."""

import builtins
import secrets  # noqa: F401
import statistics
import sys

import psutil
import pytest

from coterie.errors import JobError
from coterie.scripts.user_loop.main_module import as_main, run_main
from coterie.tasks.building.references import import_module


@pytest.fixture(autouse=True)
def with_restored_imports(monkeypatch):
    monkeypatch.setattr(builtins, "__import__", builtins.__import__)
    monkeypatch.setattr(sys, "path", list(sys.path))


def run(folder, source):
    plain_import = builtins.__import__
    (script := folder / "train.py").write_text(source)
    with as_main(script, []):
        run_main(script)
    assert builtins.__import__ is plain_import
    assert sys.modules["statistics"] is statistics


@pytest.mark.parametrize(
    "source",
    [
        "from statistics import mean; assert mean([1, 3]) == 3",
        "import statistics as a, statistics as b; assert a is b",
        "from metrics_of_script import statistics; assert statistics.mean([1, 3]) == 3",
        "from statistics import KEY; assert KEY == 'own'",
        "import os; assert not hasattr(os, 'mean')",  # Python's `os` also wins in a direct run.
        "exec('import statistics; assert statistics.mean([1, 3]) == 2', {'__file__': '/lib.py'})",
    ],
)
def test_a_script_gets_its_own_module_and_libraries_the_standard_one(tmp_path, source):
    for name in ("statistics.py", "os.py"):
        (tmp_path / name).write_text("from secrets import KEY\nmean = max")
    (tmp_path / "secrets.py").write_text("KEY = 'own'")
    (tmp_path / "metrics_of_script.py").write_text("import statistics")
    try:
        run(tmp_path, source)
    finally:
        sys.modules.pop("metrics_of_script", None)


def test_a_script_gets_its_own_module_in_place_of_a_loaded_package(tmp_path):
    (tmp_path / "psutil.py").write_text("def cpu_count(): return -7")
    run(tmp_path, "import psutil; assert psutil.cpu_count() == -7")
    assert sys.modules["psutil"] is psutil


def test_a_script_stops_if_its_package_is_hidden(tmp_path):
    (tmp_path / "statistics").mkdir()
    (tmp_path / "statistics" / "__init__.py").touch()
    with pytest.raises(JobError, match="cannot import `statistics`"):
        run(tmp_path, "try: import statistics\nexcept ImportError: pass")


def test_the_code_of_a_job_file_gets_its_own_module(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "statistics.py").write_text("mean = max")
    (tmp_path / "model_with_a_mean.py").write_text("from statistics import mean")
    assert import_module("model_with_a_mean", tmp_path).mean is max
    assert sys.modules["statistics"] is statistics


@pytest.mark.parametrize("name", ["statistics", "psutil"])
def test_the_modules_of_a_job_and_their_functions_share_one_own_module(tmp_path, name):
    (tmp_path / f"{name}.py").write_text("IS_OWN = True")
    (tmp_path / f"early_{name}.py").write_text(f"import {name} as own")
    (tmp_path / f"late_{name}.py").write_text(f"def get():\n import {name}\n return {name}")
    own = import_module(f"early_{name}", tmp_path).own
    assert own.IS_OWN
    assert import_module(f"late_{name}", tmp_path).get() is own
    assert not hasattr(__import__(name), "IS_OWN")
