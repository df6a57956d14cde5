"""A script or a job's code never gets a library's module in place of its own."""

import builtins
import os
import pickle
import secrets  # noqa: F401
import statistics
import subprocess
import sys

import psutil
import pytest

from coterie.errors import JobError
from coterie.machine.dependencies import own_modules
from coterie.scripts.user_loop.main_module import as_main, run_main
from coterie.tasks.building.references import import_module


@pytest.fixture(autouse=True)
def with_restored_imports(monkeypatch):
    monkeypatch.setattr(own_modules, "_PREFERRED", preferred := {})
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    for own in preferred.values():
        own.close()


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
    assert __import__("statistics") is statistics


@pytest.mark.parametrize("name", ["statistics", "psutil"])
def test_the_modules_of_a_job_and_their_functions_share_one_own_module(tmp_path, name):
    (tmp_path / f"{name}.py").write_text("IS_OWN = True")
    (tmp_path / f"early_{name}.py").write_text(f"import {name} as own")
    (tmp_path / f"late_{name}.py").write_text(f"def get():\n import {name}\n return {name}")
    own = import_module(f"early_{name}", tmp_path).own
    assert own.IS_OWN
    assert import_module(f"late_{name}", tmp_path).get() is own
    assert not hasattr(__import__(name), "IS_OWN")


OWN_STATISTICS = "def mean(values): return -7\nclass Summary: ..."
ADD_LIB = "sys.path.insert(0, os.path.join(os.path.dirname(__file__), 'lib'))"


@pytest.mark.parametrize(
    ("lines", "mean"),
    [
        ([ADD_LIB], -7),
        ([ADD_LIB.replace("(0, ", "(1, "), "import json"], -7),
        ([ADD_LIB.replace("insert(0, ", "append(")], 2),
        ([ADD_LIB, "import json", "del sys.path[0]"], 2),
        (["import statistics", ADD_LIB], 2),
    ],
)
def test_a_folder_that_a_script_adds_counts_as_under_plain_python(tmp_path, lines, mean):
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib" / "statistics.py").write_text(OWN_STATISTICS)
    check = f"import statistics; assert statistics.mean([1, 3]) == {mean}"
    run(tmp_path, "\n".join(["import os, sys", *lines, check]))
    # The option also avoids a warm start, which has imported `statistics`.
    subprocess.run([sys.executable, "-I", tmp_path / "train.py"], check=True)


def test_an_added_folder_does_not_replace_what_an_earlier_import_has_loaded(tmp_path):
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib" / "fractions.py").touch()
    run(tmp_path, f"import os, sys, statistics\n{ADD_LIB}\nfrom fractions import Fraction")


def test_a_script_stops_if_the_package_of_an_added_folder_is_hidden(tmp_path):
    (tmp_path / "lib" / "psutil").mkdir(parents=True)
    (tmp_path / "lib" / "psutil" / "__init__.py").touch()
    with pytest.raises(JobError, match="cannot import `psutil`"):
        run(tmp_path, f"import os, sys\n{ADD_LIB}\nimport psutil")


def test_a_job_gets_the_module_of_a_folder_that_it_adds(tmp_path):
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib" / "statistics.py").write_text(OWN_STATISTICS)
    source = f"import os, sys\n{ADD_LIB}\ndef get():\n import statistics\n return statistics"
    (tmp_path / "job_that_adds_a_folder.py").write_text(source)
    assert import_module("job_that_adds_a_folder", tmp_path).get().mean([1, 3]) == -7


@pytest.mark.parametrize(
    "source",
    [
        "import pickle; mean = pickle.loads(STORED)",
        "exec('import pickle; mean = pickle.loads(STORED)', found := {'STORED': STORED})\n"
        "mean = found['mean']",
        "import importlib; mean = importlib.import_module('statistics').mean",
        "import importlib, statistics; importlib.import_module('statistics').mean = lambda _: -8\n"
        "mean = lambda values: statistics.mean(values) + 1",
        "import pickle; from statistics import Summary, mean\n"
        "summary, mean = pickle.loads(pickle.dumps((Summary(), mean)))\n"
        "assert type(summary) is Summary",
    ],
)
def test_lookups_by_name_find_the_scripts_own_module(tmp_path, source):
    (tmp_path / "statistics.py").write_text(OWN_STATISTICS)
    stored = pickle.dumps(statistics.mean)
    run(tmp_path, f"STORED = {stored!r}\n{source}\nassert mean([1, 3]) == -7")
    assert pickle.loads(stored) is statistics.mean


def test_libraries_keep_their_module_while_a_script_uses_its_own(tmp_path):
    (tmp_path / "statistics.py").write_text(OWN_STATISTICS)
    library = (
        "import pickle, statistics; assert statistics.mean([1, 3]) == 2\n"
        "assert pickle.loads(pickle.dumps(statistics.NormalDist(4))).mean == 4"
    )
    run(tmp_path, f"import statistics; exec({library!r}, {{'__file__': {os.__file__!r}}})")
