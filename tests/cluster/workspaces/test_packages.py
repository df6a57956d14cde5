"""A submission finds the local code and the packages of its job, in any environment."""

import json
import os
import venv

import pytest
from pydantic import ValidationError

from coterie.cluster.workspaces.overlay import PYTHON
from coterie.cluster.workspaces.packages import Packages, find_packages
from coterie.errors import JobError


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return [folder / name for name in files]


class Submitter:
    def __init__(self, folder):
        venv.create(folder / "env", symlinks=os.name != "nt")
        self.python = str(folder / "env" / PYTHON)
        self.site = next((folder / "env").rglob("site-packages"))
        self.project = folder / "project"

    def install(self, name, module="", requires=(), source=None, is_editable=False):
        files = {
            "METADATA": f"Name: {name}\n" + "".join(f"Requires-Dist: {r}\n" for r in requires),
            "RECORD": f"{module or name}/__init__.py,,\n../../../bin/run-{name},,\n",
        }
        if source:
            origin = {"url": source.as_uri(), "dir_info": {"editable": is_editable}}
            files["direct_url.json"] = json.dumps(origin)
        write(self.site / f"{name}-1.0.dist-info", files)

    def find(self, files, *words):
        return find_packages(self.python, self.project, write(self.project, files), words)


@pytest.fixture
def user(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    return Submitter(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.py", "def f():\n    import os as o, plum.stone as s\nfrom .other import other"),
        ("a.py", "from plum.stone import (other,"),
        ("a.py", "importlib.import_module('plum')"),
        ("a.py", "# /// script\n# dependencies = ['Py.Plum>=1']\n# ///\n"),
        ("a.yaml", "other: 1\n_target_: plum.Net"),
        ("a.sh", "python -m plum"),
        ("a.sh", "# run-other\nrun-py_plum --fast"),
        ("requirements.txt", "# other\npy-plum==3\nabsent\ntorch"),
        ("pyproject.toml", "[project.optional-dependencies]\nfit = ['py-plum']\ndev = ['other']"),
        *(("", word) for word in ("plum", "run-py_plum", "model=plum.Net")),
    ],
)
def test_each_way_to_name_a_package_counts(user, name, text):
    user.install("py_plum", "plum")
    user.install("other")
    user.install("torch")
    found = user.find({name: text}) if name else user.find({}, text)
    assert found.required == {"py-plum": "1.0"}


def test_the_packages_that_a_trainer_s_arguments_import_are_required(user):
    for name in ("liger_kernel", "bitsandbytes", "other"):
        user.install(name)
    found = user.find({"a.py": "arguments(use_liger_kernel=True, optim='adamw_8bit')"})
    assert found.required == {"bitsandbytes": "1.0", "liger-kernel": "1.0"}


def test_companions_plugins_extras_and_private_dependencies_are_required(user, tmp_path):
    user.install("trl", requires=["transformers", "ours", "a; extra == 'x'", "b; extra == 'y'"])
    user.install("ours", source=tmp_path / "ours.whl")
    user.install("colors", "hydra_plugins")
    for name in ("transformers", "accelerate", "hydra", "a", "b"):
        user.install(name)
    found = user.find({"a.py": "import hydra", "requirements.txt": "trl[x]"})
    assert [*found.required] == ["a", "accelerate", "colors", "hydra", "ours", "trl"]
    assert ([*found.indirect], found.private) == (["transformers"], ["ours"])


def test_local_code_is_followed_through_every_kind_of_path(user, tmp_path, monkeypatch):
    code = {"one/a.py": "import b", "two/b/__init__.py": "import c", "three/c/x.py": "import plum"}
    write(tmp_path, code | {"one/unused.py": "", "four/d.py": "", "own/coterie/__init__.py": ""})
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "one"))
    lines = [str(tmp_path / name) for name in ("two", "four", "own", "project/src")]
    mapping = {"c": str(tmp_path / "three/c")}
    write(user.site, {"a.pth": "\n".join([*lines, "import __editable___c"])})
    write(user.site, {"__editable___c.py": f"MAPPING = {mapping}"})
    user.install("c", requires=["pear"], source=tmp_path / "three", is_editable=True)
    user.install("plum")
    user.install("pear")
    found = user.find({"src/main.py": "import a, coterie"})
    assert found.search_path == [str(tmp_path / n) for n in ("one", "two", "project/src", "three")]
    assert found.outside == [str(tmp_path / n) for n in ("one/a.py", "three/c", "two/b")]
    assert ([*found.required], found.private) == (["pear", "plum"], ["c"])


def test_an_editable_package_that_cannot_be_frozen_is_required(user, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(user.project))
    user.install("compiled", source=user.project, is_editable=True)
    found = user.find({"a.py": "import compiled"})
    assert [*found.required] == found.private == ["compiled"]


@pytest.mark.parametrize("required", [{"--pre": "1"}, {"a.whl": "1"}, {"a": "1\n"}, {"a": "1 -e"}])
def test_names_and_versions_are_validated(required):
    with pytest.raises(ValidationError):
        Packages(required=required)


def test_a_missing_interpreter_is_reported(tmp_path):
    with pytest.raises(JobError, match="does not run"):
        find_packages(str(tmp_path / "python"), tmp_path, [], [])
