"""Packages that a job needs are looked for before anything starts."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from coterie.config import installed
from coterie.config.installed import check_installed
from coterie.config.job import Job, parse_job
from coterie.config.named_code import check_named_code
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import script_job

CODE = "import os, no_such_package\nfrom neighbour import x\nfrom . import y\n"


def job(root: Path, model: str = "mine:net", **changes: Any) -> Job:
    task = {"model": model, "train": "mine:data", "test": "mine:data"}
    return parse_job(
        {
            **{"name": "x", "task": task, "optimizer": "torch.optim:SGD", "batch": 8},
            **{"until": {"epochs": 1}, "root": str(root), **changes},
        }
    )


def test_a_missing_package_is_named_with_the_file_that_needs_it(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(CODE)
    (tmp_path / "neighbour.py").write_text("import no_such_package.part\n")
    with pytest.raises(
        JobError, match=r"package no_such_package is not installed, but mine\.py needs it"
    ):
        check_installed(job(tmp_path))
    check_installed(job(tmp_path, agents={"local": 0, "remote": 1}))  # others may have it


def test_a_slip_is_not_to_be_installed(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("import nunpy as np\n")
    with pytest.raises(JobError, match=r"nunpy is not .* mine\.py needs it\. Did you mean nu"):
        check_installed(job(tmp_path))


def test_guarded_imports_are_not_needed(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("try:\n    import no_such_package\nexcept ImportError: ...\n")
    check_installed(job(tmp_path))


def test_the_package_to_install_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(installed.sys.modules, "sklearn", raising=False)
    monkeypatch.setattr(installed.importlib.util, "find_spec", lambda name: None)
    with pytest.raises(JobError, match=r"scikit-learn is not .*pip install .scikit-learn>="):
        check_installed(job(tmp_path, "coterie.tasks.digits:model"))


@pytest.mark.parametrize("check", [check_installed, check_named_code])
@pytest.mark.parametrize(
    "line", ["sys.path.insert(0, '..')", "sys.path += ['..']", "site.addsitedir('..')"]
)
def test_code_that_extends_the_import_path_may_import_from_there(check, line, tmp_path):
    (tmp_path / "mine.py").write_text(f"import site, sys\n{line}\nfrom one_folder_up import data\n")
    check(job(tmp_path, optimizer="one_folder_up:optimizer", model="mine:data"))


def test_a_script_is_not_refused_for_its_imports(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(CODE)
    check_installed(script_job(tmp_path / "train.py", [], {"agents": 2}))


@pytest.mark.parametrize(
    ("package", "expected"),
    [("peft", '"peft>=1" "absent>=2"'), ("wandb", '"wandb>=3"'), ("timm", "timm")],
)
def test_one_command_installs_all_that_a_feature_lacks(monkeypatch, package, expected):
    extras = {
        "llm": ["coterie[serve]", "numpy>=1", "peft>=1"],
        "serve": ["absent>=2"],
        "track": ["another-tracker>=1", "wandb>=3"],
    }
    required = [f"{each}; extra == '{extra}'" for extra in extras for each in extras[extra]]
    monkeypatch.setattr(installed.importlib.metadata, "requires", lambda name: required)
    assert installed.install_command(package) == f"pip install {expected}"


@pytest.mark.parametrize(
    ("version", "remedy"), [((3, 14), "pip install"), ((3, 15), "Python 3.14")]
)
def test_a_package_without_wheels_names_the_python_that_has_them(monkeypatch, version, remedy):
    monkeypatch.setattr(installed, "sys", SimpleNamespace(version_info=version))
    assert remedy in installed.install_advice("keras")
    assert "pip install" in installed.install_advice("sklearn")


def test_a_model_library_below_its_bound_is_refused(monkeypatch):
    monkeypatch.setattr(installed, "_is_installed", lambda _: True)
    monkeypatch.setattr(installed.importlib.metadata, "version", lambda _: "5.17.0")
    with pytest.raises(JobError, match=r"5\.17\.0, but a job needs transformers>=.* separate env"):
        installed.require_package("transformers", "a job")
    monkeypatch.setattr(installed.importlib.metadata, "version", lambda _: "5.99.0.dev0")
    installed.require_package("transformers", "a job")
