"""What a job names is looked for before anything starts."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from coterie.config.job import Job, parse_job
from coterie.config.named_code import check_named_code
from coterie.errors import JobError

CODE = "def net(): ...\nif True:\n    data, other = list, dict\n"


def job(root: Path, model: str = "mine:net", **changes: Any) -> Job:
    task = {"model": model, "train": "mine:data", "test": "mine:data"}
    return parse_job(
        {
            **{"name": "x", "task": task, "optimizer": "torch.optim:SGD", "batch": 8},
            **{"until": {"epochs": 1}, "root": str(root), **changes},
        }
    )


@pytest.mark.parametrize(
    ("code", "model", "words"),
    [
        (CODE, "mien:net", "The module mien is neither in "),
        (CODE, "mine:nett", "Cannot load mine:nett: there is no 'nett'. Did you mean net?"),
        (CODE + "def f()\n", "mine:net", "SyntaxError: expected ':' (mine.py, line 4)"),
    ],
)
def test_a_mistyped_name_is_refused(tmp_path: Path, code: str, model: str, words: str) -> None:
    (tmp_path / "mine.py").write_text(code)
    with pytest.raises(JobError) as refused:
        check_named_code(job(tmp_path, model))
    assert words in str(refused.value)


@pytest.mark.parametrize(
    "code", [CODE, "from json import *", "from json import net, data", "globals()['net'] = 1"]
)
def test_names_that_may_exist_are_left_to_the_import(tmp_path: Path, code: str) -> None:
    (tmp_path / "mine.py").write_text(code)
    check_named_code(job(tmp_path))


def test_code_of_other_machines_is_theirs(tmp_path: Path) -> None:
    check_named_code(job(tmp_path, agents={"local": 0, "remote": 1}))


def test_the_syntax_of_a_script_is_checked(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("for x in y print(x)")
    script = {"path": "train.py", "digest": "0"}
    fields = {"task": None, "optimizer": None, "until": {}, "batch": 1, "script": script}
    with pytest.raises(JobError, match=r"Cannot import train.py: SyntaxError"):
        check_named_code(job(tmp_path, **fields))


def test_an_object_without_a_name_is_not_looked_for_in_a_file(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(CODE)
    (tmp_path / "this.py").write_text("")
    check_named_code(job(tmp_path, "this.process:function"))
