"""A script never gets a standard module in place of its own."""

import builtins
import statistics  # noqa: F401

import pytest

from coterie.errors import JobError
from coterie.scripts.user_loop.main_module import as_main, run_main


@pytest.mark.parametrize(
    ("source", "is_refused"),
    [
        ("from statistics import mean", True),
        ("try: import statistics\nexcept ImportError: pass", True),
        ("import metrics_of_script", True),
        ("import json, os", False),  # Python's own `os` also wins in a direct run.
        ("exec('import statistics', {'__file__': '/library.py'})", False),
    ],
)
def test_a_script_stops_if_its_module_is_hidden_by_a_standard_one(tmp_path, source, is_refused):
    plain_import = builtins.__import__
    for name in ("statistics.py", "os.py"):
        (tmp_path / name).write_text("def mean(values): return max(values)")
    (tmp_path / "metrics_of_script.py").write_text("import statistics")
    (script := tmp_path / "train.py").write_text(source)
    with as_main(script, []):
        if is_refused:
            with pytest.raises(JobError, match=r"statistics\.py has the name"):
                run_main(script)
        else:
            run_main(script)
    assert builtins.__import__ is plain_import
