"""Every test runs in one suite, and neither a failed step nor a skipped test goes unnoticed."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import skips, suites
from tests.support.source_tree import ROOT


def selects(suite, file):
    arguments = suites.pytest_arguments(suite)
    ignored = [each.removeprefix("--ignore=") for each in arguments if each.startswith("--")]
    return any(map(file.is_relative_to, arguments)) and not any(map(file.is_relative_to, ignored))


def test_each_file_is_in_one_suite():
    files = [path.relative_to(ROOT) for path in (ROOT / "tests").rglob("test_*.py")]
    owners = {file: [name for name in suites.SUITES if selects(name, file)] for file in files}
    assert {file: names for file, names in owners.items() if len(names) != 1} == {}
    assert {names[0] for names in owners.values()} == {*suites.SUITES}
    assert owners[Path("tests/libraries/test_trackers.py")] == ["trackers"]
    assert "core" not in {names[0] for file, names in owners.items() if "systems" in file.parts}


def test_each_suite_has_a_session_and_runs_each_night_unless_it_needs_debian():
    sessions = re.findall(r"^def (\w+)\(session: nox.Session\)", read("noxfile.py"), re.MULTILINE)
    assert {*suites.SUITES} <= {*sessions}
    nightly = set(re.findall(r"^ +- (\w+)$", read(".github/workflows/all.yml"), re.MULTILINE))
    assert {*suites.SUITES} - nightly == {"arm", "kubernetes", "slurm"}


def read(name):
    return (ROOT / name).read_text("utf-8")


@pytest.mark.processes
@pytest.mark.parametrize(("reason", "code"), [("no GPU on this machine", 0), ("No model.", 1)])
def test_strict_skips_accept_only_what_no_installation_removes(tmp_path, reason, code):
    (tmp_path / "test_a.py").write_text(f"import pytest\ndef test(): pytest.skip({reason!r})")
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.skips", "--strict-skips"]
    variables = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == code, done.stdout


def test_an_architecture_that_lacks_a_package_has_not_passed():
    reason = "transformers cannot run a tiny one on text: "
    assert skips.is_lasting(reason + "ValueError: It needs an image.")
    assert not skips.is_lasting(reason + "ImportError: It requires einops.")


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="The script is for Linux.")
@pytest.mark.parametrize("failing", ["core", "check", "nothing"])
def test_ci_runs_every_step_and_ends_with_their_times(tmp_path, failing):
    # With these stand-ins, the script installs nothing.
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in "make", "ip", "tc", "nft", "g++", "chromium", "python", "unshare":
        (programs / name).write_text(f'#!/bin/sh\ncase " $* " in *" {failing} "*) exit 1;; esac\n')
        (programs / name).chmod(0o755)
    variables = {"PATH": f"{programs}:{os.environ['PATH']}", "PYTHON": "python", "VENV": tmp_path}
    done = subprocess.run([ROOT / ".ci/run"], env=variables, capture_output=True, text=True)
    table = done.stdout.rpartition("\n\n")[2]
    outcomes = dict(re.findall(r"^(\S+).* (passed|FAILED) +\d+ s$", table, re.MULTILINE))
    assert {"check", "test", "core", "libraries", "gpu", "smoke"} <= {*outcomes}
    assert table.splitlines()[-1].startswith("total")
    if failing == "nothing":
        assert (done.returncode, {*outcomes.values()}) == (0, {"passed"})
    else:
        assert (done.returncode, outcomes[failing], outcomes["gpu"]) == (1, "FAILED", "passed")
