"""A release has passed every part on its own code, and results last for as long as that code."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from base64 import b64encode
from zlib import compress

import pytest

from tests.support import skips, snapshots
from tests.support.history import ROOT, git

pytestmark = pytest.mark.skipif(not shutil.which("make"), reason="needs make")
PLUGINS = ("history", "skips", "tiers")
SUPPORT = (*PLUGINS, "costs", "reach", "records", "selection", "snapshots")
MAKEFILE = f"""
PYTEST = {sys.executable} -m pytest -p no:cacheprovider $(OPTIONS) tests
PYTEST += {" ".join(f"-p tests.support.{name}" for name in PLUGINS)}
list-parts:
\t@echo cases other ci long
test-cases:
\t$(PYTEST)
test-ci:
\t$(PYTEST) --tier quick --tier ci
test-long:
\t$(PYTEST) --tier long
test-other:
\techo other >>ran
"""
SOURCE = """
SIZE = 1
class Box:
    def grow(self, step=1):
        def inner():
            return 1
        return step + inner()
"""
TEST = """
import os, pytest
def test():
    with open("ran", "a") as file:
        print(__name__, file=file)
    {}
"""
NO_GPU = "pytest.skip('no GPU on this machine')"


class Project:
    def __init__(self, folder):
        self.folder = folder
        self.write(".gitignore", "ran\nhistory.s*\n__pycache__\n")
        for name in ".ci/parts", *(f"tests/support/{name}.py" for name in SUPPORT):
            self.write(name, (ROOT / name).read_text("utf-8"))
        self.write("tests/reach.tsv", "")
        self.write("tests/costs.tsv", "")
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

    def change_machines(self):
        shutil.rmtree(self.folder / "history.snapshots")
        for path in self.folder.glob("history.sqlite*"):
            path.unlink()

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
    if ".dev" not in version:
        done = subprocess.run(["make", "list-results"], cwd=ROOT, capture_output=True, text=True)
        assert done.returncode == 0, "Set the next version, ending in `.dev0`."


@pytest.fixture
def snapshot_after(tmp_path, monkeypatch):
    """Return a function that writes a file into an empty repository, and takes a snapshot."""
    monkeypatch.chdir(tmp_path)
    subprocess.run(["git", "init"], check=True, capture_output=True)

    def write_and_take(name, text, part="core"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, "utf-8")
        subprocess.run(["git", "add", name], check=True, capture_output=True)
        return snapshots.take(part)

    return write_and_take


NOTHING = snapshots.Change()
EVERYTHING = snapshots.Change(voids_everything=True)
BODY = snapshots.Change(sources=frozenset({"src/a.py"}))
EDITS = {
    "body": ("step + inner()", "step - inner()"),
    "inner function": ("return 1", "return 1.0"),
    "comment": ("SIZE = 1", "# A size.\nSIZE = (1)"),
    "module docstring": ("SIZE", "'A module.'\nSIZE"),
    "class docstring": ("Box:", "Box:\n    'A box.'"),
    "function docstring": ("inner():", "inner():\n            'One.'"),
    "constant": ("SIZE = 1", "SIZE = True"),
    "import": ("SIZE", "import os\nSIZE"),
    "default": ("step=1", "step=2"),
    "decorator": ("    def grow", "    @staticmethod\n    def grow"),
    "new method": ("Box:", "Box:\n    def __len__(self): return 0"),
    "syntax error": ("return 1", "return 1 +"),
}


@pytest.mark.parametrize(
    ("name", "edit", "expected"),
    [
        *(("src/a.py", edit, BODY) for edit in ("body", "inner function")),
        *(("src/a.py", edit, NOTHING) for edit in EDITS if edit.endswith(("comment", "docstring"))),
        *(("src/a.py", edit, EVERYTHING) for edit in ("constant", "import", "default")),
        *(("src/a.py", edit, EVERYTHING) for edit in ("decorator", "new method", "syntax error")),
        ("src/unrecorded.py", "body", EVERYTHING),
        ("src/page.js", "comment", EVERYTHING),
        ("constraints.txt", "constant", EVERYTHING),
        ("tests/conftest.py", "body", EVERYTHING),
        ("tests/conftest.py", "comment", NOTHING),
        ("tests/a/test_data/helper.py", "body", EVERYTHING),
        ("tests/test_a.py", "import", snapshots.Change(False, frozenset({"tests/test_a.py"}))),
        ("tests/compat/version_1/task.py", "comment", EVERYTHING),
        ("examples/tools.py", "comment", NOTHING),
        ("examples/tools.py", "function docstring", EVERYTHING),
    ],
)
def test_what_an_edit_voids(snapshot_after, name, edit, expected):
    old = snapshot_after(name, SOURCE)
    new = snapshot_after(name, SOURCE.replace(*EDITS[edit]))
    assert snapshots.compare(old, new, {"src/a.py"}) == expected
    assert (old == new) == (expected == NOTHING)


def test_a_new_or_deleted_source_file_voids_everything(snapshot_after):
    new = snapshot_after("src/a.py", SOURCE)
    assert snapshots.compare({}, new, {"src/a.py"}) == EVERYTHING
    assert snapshots.compare(new, {}, {"src/a.py"}) == EVERYTHING


@pytest.mark.parametrize(
    ("part", "name", "is_input"),
    [
        ("architectures", "src/coterie/llm/models/model.py", True),
        ("architectures", "src/coterie/shards/a.py", True),
        ("architectures", "src/coterie/stages/a.py", True),
        ("architectures", "constraints-libraries.txt", True),
        ("architectures", "src/coterie/pool/queue.py", False),
        ("architectures", "tests/costs.tsv", False),
        ("core", "tests/reach.tsv", True),
        ("core", "docs/guides/ray.md", False),
        ("ray", "docs/guides/ray.md", True),
    ],
)
def test_the_inputs_of_a_part(snapshot_after, part, name, is_input):
    assert (name in snapshot_after(name, SOURCE, part)) == is_input


def test_the_named_inputs_exist():
    patterns = [*snapshots.ARCHITECTURES_INPUTS, *snapshots.PAGES_OF_PARTS.values()]
    assert [pattern for pattern in patterns if not any(ROOT.glob(pattern))] == []


@pytest.mark.processes
@pytest.mark.parametrize("options", ["", "-p xdist.plugin -n 2"])
def test_a_late_fix_repeats_the_tiers_of_ci_and_the_cases_that_may_reach_it(project, options):
    masks = {"a": b"\0\1", "reaching": b"\1\1", "elsewhere": b"\0\1", "unobserved": b""}
    costly = ["reaching", "elsewhere", "unobserved", "unrecorded"]

    def record_reach():
        rows = ["src/fixed.py", "src/other.py"]
        for name, mask in masks.items():
            rows.append(f"tests/test_{name}.py::test\t{b64encode(compress(mask)).decode()}")
        project.write("tests/reach.tsv", "\n".join(rows))

    record_reach()
    project.write("src/fixed.py", SOURCE)
    project.write("tests/costs.tsv", "".join(f"tests/test_{n}.py::test\t1\t9\n" for n in costly))
    for name in costly:
        project.write(f"tests/test_{name}.py", TEST.format(""))
    assert project.parts("run ci long", OPTIONS=options)[0] == ""

    project.write("src/fixed.py", SOURCE.replace(*EDITS["body"]))
    assert 'PARTS="ci long"' in project.parts("verify ci long")[0]
    repeated = ["test_a", "test_reaching", "test_unobserved", "test_unrecorded"]
    assert project.parts("run ci long", OPTIONS=options) == ("", repeated)

    masks["elsewhere"] = b"\1\1"
    record_reach()
    assert project.parts("run long", OPTIONS=options) == ("", ["test_elsewhere"])


@pytest.mark.processes
def test_a_release_needs_every_part_and_survives_edits_of_docs_and_comments(project):
    assert project.parts("run other") == ("", ["other"])
    assert 'PARTS="cases"' in project.parts("release cases other")[0]
    assert project.parts("run cases other") == ("", ["test_a"])
    assert "development version" in project.parts("release cases other")[0]
    for name in "pyproject.toml", "CHANGELOG.md", "README.zh.md", "docs/index.md":
        project.write(name, 'version = "1.0"\n')
    project.write("tests/test_a.py", TEST.format("# A comment."))
    assert "has changes" in project.parts("release cases other")[0]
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
    project.write("tests/costs.tsv", "tests/test_a.py::test\t1\t9\n")
    assert project.parts("run cases", OPTIONS=options) == ("", [])


@pytest.mark.processes
@pytest.mark.parametrize("options", ["", "-p xdist.plugin -n 2"])
def test_another_machine_repeats_only_what_changed_since_a_recorded_pass(project, options):
    project.write("tests/test_b.py", TEST.format(""))
    project.write("tests/test_c.py", TEST.format(""))
    project.write("tests/test_d.py", TEST.format(NO_GPU))
    project.commit()
    project.parts("run cases", OPTIONS=f"{options} --ignore tests/test_c.py")
    project.write("tests/test_b.py", TEST.format("pass"))
    project.commit()
    project.change_machines()
    assert project.parts("run cases", OPTIONS=options) == ("", ["test_b", "test_c", "test_d"])
    project.write("tests/test_c.py", TEST.format("pass"))
    project.change_machines()
    assert project.parts("run cases", OPTIONS=options) == ("", ["test_c", "test_d"])


@pytest.mark.processes
@pytest.mark.parametrize("reason", ["uncommitted", "unknown commit", "costs", "shared code"])
def test_another_machine_repeats_a_part_whose_pass_it_cannot_use(project, reason):
    if reason == "uncommitted":
        project.write("tests/test_a.py", TEST.format("pass"))
    project.parts("run cases")
    if reason == "unknown commit":
        shutil.rmtree(project.folder / ".git")
        project.commit()
    elif reason == "costs":
        project.write("tests/costs.tsv", "tests/test_a.py::test\t1\t9\n")
    elif reason == "shared code":
        project.write("tests/support/a.py", "size = 1\n")
    project.write("tests/test_b.py", TEST.format(""))
    project.change_machines()
    assert project.parts("run cases") == ("", ["test_a", "test_b"])


@pytest.mark.processes
def test_a_recorded_pass_does_not_hide_a_later_failure(project):
    project.write("tests/test_b.py", TEST.format("assert 'FAILS' not in os.environ"))
    project.commit()
    project.parts("run cases")
    project.write("tests/support/a.py", "size = 1\n")
    assert project.parts("run cases", FAILS="1")[0]
    (project.folder / "tests/support/a.py").unlink()
    project.write("tests/test_a.py", TEST.format("pass"))
    assert project.parts("run cases") == ("", ["test_a", "test_b"])


@pytest.mark.processes
def test_a_part_that_skips_everything_has_not_passed(project):
    project.write("tests/test_a.py", TEST.format(NO_GPU))
    assert 'PARTS="cases"' in project.parts("run cases")[0]


@pytest.mark.processes
@pytest.mark.parametrize("options", ["", "-p xdist.plugin -n 2"])
def test_a_part_passes_only_with_skips_that_no_installation_removes(project, options):
    project.write("tests/test_b.py", TEST.format(NO_GPU))
    project.write("tests/test_c.py", TEST.format("pytest.xfail('A known bug.')"))
    project.write("tests/test_d.py", TEST.format("os.getenv('MODEL') or pytest.skip('No model.')"))
    assert 'PARTS="cases"' in project.parts("run cases", OPTIONS=options)[0]
    assert project.parts("run cases", OPTIONS=options, MODEL="1") == ("", ["test_b", "test_d"])
    passes = json.loads((project.folder / ".ci/passed.json").read_text())
    assert passes["cases"]["skipped"] == ["tests/test_b.py::test"]
    project.write("tests/test_e.py", "import pytest; pytest.importorskip('missing')")
    assert 'PARTS="cases"' in project.parts("run cases", OPTIONS=options)[0]


def test_an_architecture_that_lacks_a_package_has_not_passed():
    reason = "transformers cannot run a tiny one on text: "
    assert skips.is_lasting(reason + "ValueError: It needs an image.")
    assert not skips.is_lasting(reason + "ImportError: It requires einops.")


@pytest.mark.processes
def test_neither_ignoring_nor_skipping_hides_a_failure(project):
    project.write("tests/test_b.py", TEST.format(f"assert 'SKIP' in os.environ; {NO_GPU}"))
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
