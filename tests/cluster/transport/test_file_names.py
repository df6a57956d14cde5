"""Every name that another machine may choose stays inside its folder."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie.cluster.transport.control.file_chunks import split_file
from coterie.cluster.transport.fetch.files import FileInfo
from coterie.cluster.transport.fetch.messages import BackupListing
from coterie.cluster.transport.fetch.shared_folder import SharedFolder
from coterie.cluster.workspaces.messages import Findings
from coterie.config import user_code
from coterie.errors import CoterieError
from coterie.machine.files import file_names
from coterie.runs.checkpoints import manifest


def check_script_file(name):
    files = SimpleNamespace(folder=Path(), is_watched=lambda name: True)
    if not SharedFolder(files, "desk", is_hub=True).is_valid(name):
        raise ValueError(name)


CHECKS = {
    "download": lambda name: BackupListing(files={name: FileInfo()}),
    "script": check_script_file,
    "workspace": lambda name: Findings(absent=[name]),
    "message": lambda name: [*split_file(0, name, b"x")],
    "checkpoint": manifest._check_name,
    "code": user_code._checked_path,
}


def accepting(name):
    """Return the checks that accept a name."""
    found = set()
    for kind, check in CHECKS.items():
        try:
            check(name)
        except ValueError, CoterieError:
            continue
        found.add(kind)
    return found


@pytest.fixture(params=["posix", "nt"])
def system(request, monkeypatch):
    monkeypatch.setattr(file_names, "os", SimpleNamespace(name=request.param))
    return request.param


@pytest.mark.parametrize("name", ["a.py", "模型/shard 1.py", "a..b/c.py"])
def test_an_ordinary_name_is_accepted(system, name):
    assert accepting(name) == CHECKS.keys()


@pytest.mark.parametrize("name", ["", ".", "..", "/a.py", "../a.py", "a/../../b.py", "a\0.py"])
def test_a_name_outside_the_folder_is_refused(system, name):
    assert not accepting(name)


@pytest.mark.parametrize("system", ["nt"], indirect=True)
@pytest.mark.parametrize("name", ["C:a.py", "C:/a.py", "a\\..\\..\\b.py", "ab:c.py", "a/.. /b.py"])
def test_windows_refuses_drives_streams_and_names_that_it_would_change(system, name):
    assert not accepting(name)


@pytest.mark.parametrize("system", ["posix"], indirect=True)
@pytest.mark.parametrize(
    ("name", "refusing"),
    [
        ("C:/a.py", {"code"}),
        ("12:30/a.py", set()),
        ("a\\b.py", {"script", "message", "checkpoint", "code"}),
        ("a\n.py", {"message", "checkpoint"}),
        (".hidden/a.py", {"download", "script"}),
        ("meta.json", {"checkpoint", "code"}),
        ("./a.py", CHECKS.keys() - {"code"}),  # A job file may name its script like this.
    ],
)
def test_each_kind_of_file_keeps_its_own_restrictions(system, name, refusing):
    assert CHECKS.keys() - accepting(name) == refusing
