"""A release has passed every part on its own code, and results last for as long as that code."""

import os
import shutil
import subprocess
import sys
import tomllib

import pytest

from tests.support.history import ROOT, git

pytestmark = pytest.mark.skipif(not shutil.which("make"), reason="needs make")
MAKEFILE = f"""
list-parts:
\t@echo cases other
test-cases:
\t{sys.executable} -B -m pytest -p history -p no:cacheprovider $(OPTIONS) tests
test-other:
\techo other >>ran
"""
TEST = """
import os, pytest
def test():
    with open("ran", "a") as file:
        print(__name__, file=file)
    {}
"""


class Project:
    def __init__(self, folder):
        self.folder = folder
        self.write(".gitignore", "ran\nhistory.sqlite*\n__pycache__\n")
        self.write(".ci/parts", (ROOT / ".ci/parts").read_text("utf-8"))
        self.write("history.py", (ROOT / "tests/support/history.py").read_text("utf-8"))
        self.write("Makefile", MAKEFILE)
        self.write("pyproject.toml", 'version = "1.0.dev0"\n')
        self.write("tests/test_a.py", TEST.format(""))
        self.commit()

    def write(self, name, text):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_text(text, "utf-8")

    def commit(self):
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
        for words in ["init"], ["add", "."], ["commit", "-m", "change"]:
            subprocess.run([*command, *words], cwd=self.folder, check=True, capture_output=True)

    def parts(self, words, **variables):
        """Return the error of `.ci/parts`, and what it has run."""
        self.write("ran", "")
        variables |= {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        variables["TEST_HISTORY"] = str(self.folder / "history.sqlite")
        command = [sys.executable, self.folder / ".ci/parts", *words.split()]
        done = subprocess.run(command, env=variables, capture_output=True, text=True)
        assert bool(done.returncode) == bool(done.stderr), done
        return done.stderr, sorted((self.folder / "ran").read_text().split())


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def test_only_code_that_has_passed_every_part_has_the_version_of_a_release():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    if not git("ls-files", "pyproject.toml"):
        pytest.skip("needs a clone")
    done = subprocess.run(["make", "list-results"], cwd=ROOT, capture_output=True, text=True)
    assert ".dev" in version or done.returncode == 0, "Set the next version, ending in `.dev0`."


@pytest.mark.processes
def test_a_release_needs_every_part_and_survives_edits_of_the_docs(project):
    assert project.parts("run other") == ("", ["other"])
    assert 'PARTS="cases"' in project.parts("release cases other")[0]
    assert project.parts("run cases other") == ("", ["test_a"])
    assert "has changes" in project.parts("release cases other")[0]
    project.commit()
    assert "development version" in project.parts("release cases other")[0]
    for name in "pyproject.toml", "CHANGELOG.md", "README.zh.md", "docs/index.md":
        project.write(name, 'version = "1.0"\n')
    project.commit()
    assert project.parts("release cases other") == ("", [])


@pytest.mark.processes
@pytest.mark.parametrize("name", ["src/模型.py", "tests/support/a.py", "pyproject.toml"])
def test_a_change_of_shared_code_voids_every_result(project, name):
    project.parts("run cases other")
    project.write(name, "size = 1\n")
    assert 'PARTS="cases other"' in project.parts("verify cases other")[0]
    assert project.parts("run cases other") == ("", ["other", "test_a"])


@pytest.mark.processes
@pytest.mark.parametrize("options", ["", "-p xdist.plugin -n 2"])
def test_a_part_repeats_only_the_cases_that_failed_or_changed(project, options):
    project.write("tests/test_b.py", TEST.format("assert 'WORKS' in os.environ"))
    error, ran = project.parts("run cases", OPTIONS=options, PYTEST_ADDOPTS="-k test_a")
    assert 'PARTS="cases"' in error
    assert ran == ["test_a", "test_b"]
    assert project.parts("run cases", OPTIONS=options, WORKS="1") == ("", ["test_b"])
    project.write("tests/test_a.py", TEST.format("pass"))
    assert project.parts("run cases", OPTIONS=options) == ("", ["test_a"])
    project.write("tests/costs.tsv", "")
    assert project.parts("run cases", OPTIONS=options) == ("", [])


@pytest.mark.processes
def test_a_part_that_skips_everything_has_not_passed(project):
    project.write("tests/test_a.py", TEST.format("pytest.skip()"))
    assert 'PARTS="cases"' in project.parts("run cases")[0]


@pytest.mark.processes
@pytest.mark.parametrize("options", ["", "-p xdist.plugin -n 2"])
def test_a_result_lists_the_skipped_tests(project, options):
    project.write("tests/test_b.py", TEST.format("pytest.skip()"))
    project.write("tests/test_c.py", "import pytest; pytest.importorskip('missing')")
    assert project.parts("run cases", OPTIONS=options)[0] == ""
    _, *skips = (project.folder / ".ci/passed/cases").read_text().splitlines()
    assert skips == ["skipped tests/test_b.py::test", "skipped tests/test_c.py"]


@pytest.mark.processes
def test_neither_ignoring_nor_skipping_hides_a_failure(project):
    project.write("tests/test_b.py", TEST.format("assert 'SKIP' in os.environ; pytest.skip()"))
    assert 'PARTS="cases"' in project.parts("run cases", MAKEFLAGS="i")[0]
    assert 'PARTS="cases"' in project.parts("run cases", SKIP="1")[0]


@pytest.mark.processes
def test_the_source_of_another_checkout_does_not_count(project):
    error, ran = project.parts("run cases", OPTIONS="-p coterie")
    assert ("is not in this checkout" in error, ran) == (True, [])


@pytest.mark.processes
def test_a_log_voids_nothing(project):
    assert project.parts("run cases", OPTIONS="--junitxml=log.xml") == ("", ["test_a"])


@pytest.mark.processes
def test_results_do_not_count_if_the_code_changes_meanwhile(project):
    assert project.parts("run cases", OPTIONS="--junitxml=new.py")[0]
    (project.folder / "new.py").unlink()
    assert project.parts("run cases") == ("", ["test_a"])
