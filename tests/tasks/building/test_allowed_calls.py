"""A job of somebody else calls what both sides have in files, and no other installed function."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from coterie.config.job import Job, Script, TaskSpec
from coterie.config.user_code import check_same_code
from coterie.errors import JobError
from coterie.tasks.building.allowed_calls import check_calls, check_entry_points

ROOT = Path(__file__).parents[3]
MODULE = """
import functools
import os
import subprocess
from json import loads
from subprocess import run

import torch

class Net(torch.nn.Linear):
    pass

def net():
    return Net(1, 1)

ready = functools.partial(net)
listing = functools.partial(os.listdir, ".")
"""


@pytest.fixture
def module(tmp_path: Path) -> str:
    """A module that both sides have, under a name that was not imported before."""
    name = f"shared_{abs(hash(tmp_path))}"
    (tmp_path / f"{name}.py").write_text(MODULE)
    (tmp_path / "unshared.py").write_text("raise SystemExit('it was imported')")
    return name


def check(root: Path, module: str, call: str, *allowed: str) -> None:
    task = TaskSpec(model=call, train="coterie.tasks.digits:train_set", test=f"{module}:net")
    job = Job(
        name="x", task=task, optimizer="torch.optim:SGD", batch=8, until={"epochs": 1.0},
        root=str(root),
    )  # fmt: skip
    check_calls(job, {f"{module}.py": "its digest"}, allowed)


@pytest.mark.parametrize(
    "call",
    [
        *("{}:net", "{}:Net", "{}:ready"),
        *("torch.nn:Linear", "torch.nn.functional:gelu", "torch.nn.functional:conv2d"),
        *("torch.optim.lr_scheduler:StepLR", "coterie:KMeans", "coterie.tasks.outputs:own_loss"),
    ],
)
def test_shared_files_and_documented_names_are_allowed(tmp_path, module, call):
    check(tmp_path, module, call.format(module))


@pytest.mark.parametrize(
    ("call", "home"),
    [
        ("os:system", "os"),
        ("unshared:net", "unshared"),
        ("builtins:exec", "builtins"),
        ("torch.hub:load", "torch.hub"),
        ("torch:load", "torch"),
        ("{}:run", "subprocess"),
        ("{}:subprocess.run", "subprocess"),
        ("{}:os.system", "os"),
        ("{}:loads", "json"),
        ("{}:listing", "posix"),
        ("{}:torch.hub.load", "torch"),
        ("{}:net.__globals__.get", "builtins"),
        ("{}:__loader__.load_module", "_frozen_importlib_external"),
        ("torch.nn.functional:handle_torch_function", "torch.overrides"),
        ("coterie:train", "coterie.launch.train"),
        ("coterie.launch.train:train", "coterie.launch.train"),
        ("coterie.tasks.building.references:import_module", "coterie.tasks.building.references"),
    ],
)
def test_other_functions_are_refused_with_the_option_that_allows_them(tmp_path, module, call, home):
    call = call.format(module)
    with pytest.raises(JobError) as refused:
        check(tmp_path, module, call)
    assert f"The job calls {call}, " in str(refused.value)
    assert f"If you trust it, join with --allow {home}" in str(refused.value)


def test_allowed_modules_include_what_is_in_them(tmp_path, module):
    check(tmp_path, module, "torch.utils.data:TensorDataset", "torch.utils")
    check(tmp_path, module, "os:system", "*")
    with pytest.raises(JobError, match=r"--allow torch\.utils\.data"):
        check(tmp_path, module, "torch.utils.data:TensorDataset", "torch.util")


def test_a_script_has_to_be_shared(tmp_path):
    (tmp_path / "train.py").write_text("import coterie")
    job = Job(name="x", script=Script.from_path(tmp_path / "train.py", []), root=str(tmp_path))
    check_calls(job, {"train.py": "its digest"}, ())
    with pytest.raises(
        JobError, match=r"script 'train\.py', which is not among the files that both"
    ):
        check_calls(job, {"other.py": "its digest"}, ())


def script_job(root: Path, path: str) -> Job:
    return Job(name="x", script=Script(path=path, digest="0"), root=str(root))


@pytest.mark.parametrize("path", [".venv/bin/tool.py", "other_project/wipe.py", ".hidden.py"])
def test_a_run_cannot_choose_a_script_elsewhere_in_the_folder(tmp_path, path):
    with pytest.raises(JobError, match="only a visible script directly in"):
        check_calls(script_job(tmp_path, path), {path: "its digest"}, ())


def calling(root: Path, call: str) -> Job:
    task = TaskSpec(model=call, train=call, test=call)
    keys = {"optimizer": "torch.optim:SGD", "batch": 8, "until": {"epochs": 1.0}}
    return Job(name="x", task=task, root=str(root), **keys)


@pytest.mark.parametrize(
    ("path", "other_file"),
    [
        ("env/Lib/tool.py", "env/pyvenv.cfg"),
        ("conda/tool.py", "conda/conda-meta"),
        ("node_modules/tool.py", "README"),
        ("package/tool.py", "package/__init__.py"),  # which the run has not listed
        ("wsgiref/util.py", "README"),  # The package of the standard library would be imported.
    ],
)
def test_a_run_cannot_declare_other_code_as_its_own(tmp_path, path, other_file):
    (tmp_path / path).parent.mkdir(parents=True)
    for name in (path, other_file):
        (tmp_path / name).write_text("raise SystemExit('it was imported')")
    job = calling(tmp_path, path.removesuffix(".py").replace("/", ".") + ":main")
    with pytest.raises(JobError, match="not in the files that both sides share"):
        check_calls(job, {path: "its digest"}, ())


def test_a_missing_file_does_not_stand_for_an_installed_module(tmp_path):
    with pytest.raises(JobError, match="differs from the run's, or is missing"):
        check_same_code(tmp_path, {"subprocess.py": ""})
    with pytest.raises(JobError, match="--allow subprocess"):
        check_calls(calling(tmp_path, "subprocess:run"), {"subprocess.py": ""}, ())


def test_the_owner_of_a_machine_can_name_the_files_that_may_be_started(tmp_path, module):
    for job in (script_job(tmp_path, f"{module}.py"), calling(tmp_path, f"{module}:net")):
        check_entry_points(job, [])
        check_entry_points(job, [f"./{module}.py"])
        with pytest.raises(JobError, match="which --only does not name"):
            check_entry_points(job, ["train.py"])


def test_all_names_in_the_manual_and_in_examples_are_allowed(tmp_path, module):
    pages = [*(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").rglob("*.yaml")]
    texts = [page.read_text(encoding="utf-8") for page in pages]
    names = {n for text in texts for n in re.findall(r"\bcoterie(?:\.\w+)*:[A-Za-z]\w*", text)}
    names.remove("coterie.engines.ray.serve_app:build")  # for Ray's files; no job may call it
    assert len(names) > 10
    for name in names:
        check(tmp_path, module, name)


@pytest.mark.parametrize(
    ("keys", "remedy"),
    [
        ({"trust_remote_code": True}, "transformers_modules"),
        ({"train": "data/../../notes.txt"}, "*"),
        ({"train": ".ssh/notes.txt"}, "*"),
        ({"validation": "/elsewhere/notes.txt"}, "*"),
    ],
)
def test_a_language_model_gets_neither_its_own_code_nor_other_files(
    tmp_path: Path, keys: dict[str, object], remedy: str
) -> None:
    def job(**keys: object) -> Job:
        task = {"kind": "language_model", "model": "org/name", "train": "data/chats.jsonl", **keys}
        common = {"optimizer": "torch.optim:SGD", "batch": 8, "until": {"epochs": 1.0}}
        return Job(name="x", task=task, root=str(tmp_path), **common)

    check_calls(job(), (), ())
    with pytest.raises(JobError, match=f"--allow '?{re.escape(remedy)}"):
        check_calls(job(**keys), (), ())
    check_calls(job(**keys), (), (remedy,))


@pytest.mark.parametrize(
    "task",
    [
        {"kind": "table", "label": "y", "columns": [{"name": "x", "bins": [0, 1]}]},
        {"kind": "images", "classes": ["cat", "dog"]},
    ],
)
def test_tables_and_images_are_read_only_below_the_root(task: dict[str, object]) -> None:
    def job(**paths: str) -> Job:
        common = {"optimizer": "torch.optim:SGD", "batch": 8, "until": {"epochs": 1.0}}
        return Job(name="x", task={**task, **paths}, **common)

    check_calls(job(train="data/rows"), (), ())
    for paths in ({"train": "../rows"}, {"train": "rows", "test": "/elsewhere/rows"}):
        with pytest.raises(JobError, match="which is outside"):
            check_calls(job(**paths), (), ())
