"""What a Ray node receives, and what stops the run. The transfer itself does not involve Ray."""

import os
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie.cluster.workspaces import project_offer
from coterie.cluster.workspaces.inside import LOCATION_FILE, Location
from coterie.cluster.workspaces.node_workspace import Lacked, NodeWorkspace
from coterie.cluster.workspaces.packages import Packages
from coterie.cluster.workspaces.project_offer import GIVEN_VARIABLE, ProjectOffer
from coterie.cluster.workspaces.startup import sitecustomize
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import script_job
from coterie.runs.folder.written_files import RECORDS_FOLDER, WrittenFiles, new_record, stamp_of

pytestmark = pytest.mark.skipif(os.name == "nt", reason="Ray's agents need a POSIX shell.")
FILES = ("train.py", "lib/net.py", "data/rows.csv", "data/token.txt", ".env", "notes.txt")


@pytest.fixture
def project(tmp_path, monkeypatch):
    project = tmp_path / "project"
    for name in FILES:
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text("1")
    (project / "runs/train").mkdir(parents=True)
    monkeypatch.chdir(project)
    monkeypatch.setattr(project_offer, "find_packages", lambda *_: Packages())
    return project


def offer_with(*overrides):
    job = script_job(Path("train.py"), [], {}, ["engine.kind=ray", *overrides])
    return ProjectOffer(job, Path("runs/train"))


@pytest.fixture
def node(project, tmp_path):
    """Return a function that connects a node, which by default has none of the project."""

    def connect(offer, is_shared=False, has_copy=False):
        access = stack.enter_context(offer.serving("127.0.0.1"))
        if not is_shared:
            access = replace(access, inodes={"/": -1}, roots=access.roots if has_copy else [])
        workspace = NodeWorkspace(access, tmp_path / "store/job-1", tmp_path)
        return workspace, workspace.enter("pi")

    with ExitStack() as stack:
        yield connect


def files_in(folder):
    return {each.relative_to(folder).as_posix() for each in folder.rglob("*") if each.is_file()}


@pytest.mark.parametrize(
    ("inputs", "data"),
    [("[]", []), ("[.]", ["data/rows.csv", "notes.txt"]), ("[.env]", [".env"])],
)
def test_a_node_gets_the_code_and_only_the_declared_files(node, inputs, data):
    _, start = node(offer_with(f"engine.inputs={inputs}"))
    assert files_in(start.folder) == {"train.py", "lib/net.py", *data}


def test_a_large_folder_is_sent_without_its_private_files(node, monkeypatch):
    monkeypatch.setattr(project_offer, "MAX_FILES", 1)
    _, start = node(offer_with("engine.inputs=[data]"))
    assert files_in(start.folder / "data") == {"rows.csv"}


def test_a_node_gets_only_the_declared_variables(node, monkeypatch):
    monkeypatch.setenv("LR", "0.01")
    monkeypatch.setenv("OTHER", "1")
    _, start = node(offer_with("engine.env=[LR, DEPTH=3]"))
    assert [*map(start.variables.get, ("LR", "DEPTH", "OTHER"))] == ["0.01", "3", None]


def test_a_node_that_shares_the_folder_works_in_it(node, project):
    assert node(offer_with(), is_shared=True)[1].folder == project


def test_a_node_uses_its_own_copies_of_undeclared_files(node):
    assert files_in(node(offer_with(), has_copy=True)[1].folder) == {*FILES} - {".env"}


def test_a_late_node_gets_the_code_of_the_start(node, project):
    offer = offer_with()
    (project / "train.py").write_text("edited")
    assert (node(offer)[1].folder / "train.py").read_text() == "1"


def test_only_received_files_are_deleted_at_the_end(node):
    workspace, start = node(offer_with())
    (start.folder / "lib/result.txt").write_text("1")
    workspace.clear()
    assert files_in(start.folder) == {"lib/result.txt"}


@pytest.mark.processes
@pytest.mark.parametrize(
    ("call", "must_stop"),
    [
        ("path.exists('notes.txt')", True),
        ("listdir('data')", True),
        ("path.exists('runs/old/events.jsonl')", True),
        ("path.exists('x')", False),
        ("path.exists('../samples')", True),
        ("path.exists('../x')", False),
    ],
)
def test_looking_for_a_withheld_file_stops_the_run(node, tmp_path, call, must_stop):
    Path("../samples").mkdir()
    Path("runs/old").mkdir()
    Path("runs/old/events.jsonl").write_text('{"seq": 0, "time_s": 0}')
    workspace, start = node(offer := offer_with())
    location = Location.model_validate_json((tmp_path / LOCATION_FILE).read_bytes())
    variables = location.watch_variables | {"PYTHONPATH": os.path.dirname(sitecustomize.__file__)}
    command = [sys.executable, "-c", f"import os; os.{call}"]
    subprocess.run(command, cwd=start.folder, env=variables, check=True)
    assert [stops for stops, _ in offer.judge("pi", workspace.lacked())] == [True] * must_stop


@pytest.mark.parametrize(("first_step_s", "must_stop"), [(None, True), (1.0, False)])
def test_earlier_results_may_be_sought_only_to_replace_them(
    project, monkeypatch, first_step_s, must_stop
):
    earlier = WrittenFiles(project, project / "runs/earlier" / RECORDS_FOLDER)
    earlier.records.put(new_record("notes.txt", "finished", stamp_of("notes.txt")))
    monkeypatch.setattr(project_offer, "first_step_s", lambda _: first_step_s)
    lacked = Lacked([], [project_offer.name_of("notes.txt")])
    offer = offer_with()
    assert [stops for stops, _ in offer.judge("pi", lacked)] == [True] * must_stop
    assert ("notes.txt" in offer.missed_result()) != must_stop
    Path("notes.txt").write_text("the result of this run")
    assert not offer.missed_result()


@pytest.mark.processes
@pytest.mark.parametrize(
    ("code", "must_stop"),
    [
        ("os.getenv('LR')", True),
        ("os.environ.get('LR')", True),
        ("os.environ.setdefault('LR', '2'); os.getenv('LR')", False),
        ("os.path.expandvars('$LR')", False),  # as a library would read it
    ],
)
def test_a_variable_that_the_program_has_set_is_missed(
    node, tmp_path, monkeypatch, code, must_stop
):
    monkeypatch.setenv(GIVEN_VARIABLE, "HOME")
    offer = offer_with()
    monkeypatch.setattr(offer, "_unsent_variables", lambda: ["LR"])
    monkeypatch.setattr(project_offer, "os", SimpleNamespace(environ={"LR": "1"}, path=os.path))
    workspace, start = node(offer)
    location = Location.model_validate_json((tmp_path / LOCATION_FILE).read_bytes())
    variables = location.watch_variables | {"PYTHONPATH": os.path.dirname(sitecustomize.__file__)}
    (tmp_path / "read.py").write_text(f"import os; {code}")
    done = subprocess.run([sys.executable, tmp_path / "read.py"], cwd=start.folder, env=variables)
    assert bool(done.returncode) == must_stop
    assert any(stops for stops, _ in offer.judge("pi", workspace.lacked())) == must_stop


@pytest.mark.parametrize("is_cache", [True, False])
def test_a_folder_that_only_the_users_machine_has_stops_the_run(
    project, tmp_path, monkeypatch, is_cache
):
    (samples := tmp_path / "samples").mkdir()
    if is_cache:
        monkeypatch.setenv("HF_HOME", str(samples))
    lacked = Lacked([], [], [str(samples), str(tmp_path), "/etc/hosts", sys.executable])
    found = [(stops, "samples" in text) for stops, text in offer_with().judge("pi", lacked)]
    assert found == [(True, True)] * (not is_cache)


def test_a_file_outside_the_inputs_gets_the_plain_remedy(project):
    lacked = Lacked([], [project_offer.name_of("notes.txt")])
    ((_, text),) = offer_with("engine.inputs=[data]").judge("pi", lacked)
    assert text.endswith("Send it with --input.")


def test_a_missing_input_is_refused(project):
    with pytest.raises(JobError, match="The input gone does not exist"):
        offer_with("engine.inputs=[gone]")
