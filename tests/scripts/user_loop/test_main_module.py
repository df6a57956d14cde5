"""A script or a job's code never gets a standard module in place of its own."""

import builtins
import secrets  # noqa: F401
import statistics
import sys

import pytest

from coterie.errors import JobError
from coterie.scripts.user_loop.main_module import as_main, run_main
from coterie.tasks.building.references import import_module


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
