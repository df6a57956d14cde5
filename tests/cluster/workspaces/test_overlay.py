"""Packages are added above this environment, from wheels that the tests build."""

import os
import shutil
import subprocess
import sys
import zipfile
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from pathlib import Path

import pytest

from coterie.cluster.workspaces import overlay
from coterie.cluster.workspaces.packages import Packages
from coterie.errors import JobError
from coterie.machine.dependencies.installer import InstallError


@pytest.fixture
def provide(tmp_path):
    def provide(required, may_install=True, is_cancelled=bool, **fields):
        packages = Packages(required=required, **fields)
        return overlay.provide(packages, tmp_path / "the cache", may_install, is_cancelled)

    return provide


@pytest.fixture(params=["pip", "uv"])
def publish(request, tmp_path, monkeypatch):
    if request.param == "pip":
        monkeypatch.setattr(shutil, "which", lambda name, path=None: None)
    else:
        folder = os.path.dirname(pytest.importorskip("uv").find_uv_bin())
        monkeypatch.setenv("PATH", folder, prepend=os.pathsep)
    (tmp_path / "uv.toml").write_text("no-index = true\nno-cache = true")
    monkeypatch.setenv("UV_CONFIG_FILE", str(tmp_path / "uv.toml"))
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("UV_OFFLINE", "1")
    monkeypatch.setenv(f"{request.param.upper()}_FIND_LINKS", str(tmp_path))

    def publish(name, release, *requires, code=""):
        lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {release}"]
        lines += [f"Requires-Dist: {each}" for each in requires]
        info = f"{name}-{release}.dist-info"
        with zipfile.ZipFile(tmp_path / f"{name}-{release}-py3-none-any.whl", "w") as wheel:
            wheel.writestr(f"{name}.py", code)
            wheel.writestr(f"{info}/METADATA", "\n".join(lines))
            wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true")
            wheel.writestr(f"{info}/RECORD", "")

    return publish


@pytest.fixture
def builds(monkeypatch):
    """Replace the installer with one that knows every package but NumPy, and list its calls."""
    calls = []

    def install(self, folder, pinned):
        calls.append(pinned)
        if "numpy" in pinned:
            raise InstallError
        (folder / overlay.PYTHON).parent.mkdir()
        (folder / overlay.PYTHON).write_text("python")

    monkeypatch.setattr(overlay._Build, "_install", install)
    return calls


@pytest.mark.processes
@pytest.mark.smoke
def test_the_submitters_versions_are_added_above_the_base(provide, publish):
    publish("plum", "1", "torch", "coterie", "stone")
    for name, release in [("plum", "2"), ("stone", "1"), ("stone", "2"), ("torch", "99")]:
        publish(name, release)
    publish("mypy", "1", code="print('from the overlay'); raise SystemExit")
    fields = {"required": {"plum": "1", "mypy": "1"}, "indirect": {"stone": "1"}}
    with provide(**fields, imports=["plum"]) as python:
        found = overlay.installed_versions(python, Packages(**fields))
        command = Path(python).with_name("mypy.cmd" if os.name == "nt" else "mypy")
        assert subprocess.check_output([command], text=True) == "from the overlay\n"
    assert found.pop("python")
    assert found == {"plum": "1", "mypy": "1", "stone": "1", "torch": version("torch")}
    assert version("mypy") != "1"


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("needed", ["torch==99", "coterie==99", "ours==99", "pydantic==1"])
def test_protected_packages_are_not_installed_as_dependencies(provide, publish, needed):
    publish("plum", "1", needed)
    publish(*needed.split("=="))
    with pytest.raises(JobError, match="not add plum"), provide({"plum": "1"}, private=["ours"]):
        pass


@pytest.mark.slow
@pytest.mark.processes
def test_imports_are_tested(provide, publish):
    publish("plum", "1", code="raise OSError('wrong build')")
    with pytest.raises(JobError, match="wrong build"), provide({"plum": "1"}, imports=["plum"]):
        pass


@pytest.mark.processes
def test_a_build_can_be_cancelled(provide, publish):
    with pytest.raises(JobError, match="stopped"), provide({"a": "1"}, is_cancelled=lambda: True):
        pass


@pytest.mark.parametrize("options", [{"may_install": False}, {"private": ["plum"]}])
def test_a_package_that_must_not_be_installed_is_named(provide, builds, options):
    with pytest.raises(JobError, match="lacks plum"), provide({"plum": "1"}, **options):
        pass


@pytest.mark.parametrize(
    ("release", "may_install", "num_builds"),
    [(version("numpy"), True, 0), ("1", False, 0), ("1", True, 1)],
)
def test_a_machine_with_all_packages_always_works(
    provide, builds, release, may_install, num_builds
):
    for _ in range(2):
        with provide({"numpy": release}, may_install) as python:
            assert python == sys.executable
    assert len(builds) == num_builds


def test_concurrent_jobs_share_a_build_that_drops_an_impossible_pin(provide, builds):
    def use(_):
        with provide({"plum": "1", "numpy": "1"}) as python:
            return python

    with ThreadPoolExecutor() as threads:
        assert len(set(threads.map(use, range(3)))) == 1
    assert builds == [{"plum", "numpy"}, {"plum"}]


def test_an_unfinished_build_is_replaced(provide, builds):
    with provide({"a": "1"}) as first:
        (Path(first).parents[1] / overlay.READY).unlink()
    with provide({"a": "1"}) as second:
        assert [*map(os.path.exists, (first, second))] == [False, True]


def test_a_full_cache_keeps_only_what_is_in_use(provide, builds, monkeypatch):
    monkeypatch.setattr(overlay, "MAX_CACHE_BYTES", 1)
    with provide({"a": "1"}) as idle:
        pass
    with provide({"b": "1"}) as busy, provide({"c": "1"}) as new:
        assert [*map(os.path.exists, (idle, busy, new))] == [False, True, True]


@pytest.mark.slow
@pytest.mark.processes
def test_a_version_that_is_unavailable_is_named(provide, publish):
    publish("plum", "2")
    with pytest.raises(JobError, match="plum==1"), provide({"plum": "1"}):
        pass
