"""Snapshots and workspaces where Windows refuses symbolic links, and the names of its paths."""

import errno
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie.cluster.workspaces import (
    file_links,
    foreign_names,
    host,
    messages,
    plan,
    snapshot,
    tree,
)
from coterie.cluster.workspaces.consent import Consent
from coterie.cluster.workspaces.inside import Location
from coterie.cluster.workspaces.lacks import unlinked_files
from coterie.errors import JobError
from coterie.machine import windows
from coterie.pool import cleaning, freezing
from coterie.pool.queue import Queue
from coterie.pool.submission import command_job
from tests.support.started_job import Started, project, read, submit, write  # noqa: F401

pytestmark = pytest.mark.usefixtures("project")
LARGE = "more than a workspace copies"
SNAPSHOT = Path("runs/train.code")
PLAIN_LINK = tree.link


@pytest.fixture(autouse=True)
def without_developer_mode(monkeypatch):
    """Refuse symbolic links within `tree.link`, and let one of Linux stand for a junction."""

    def refuse(*_):
        raise OSError(errno.EINVAL, "A required privilege is not held by the client")

    def link(*arguments):
        with monkeypatch.context() as patch:
            patch.setattr(tree, "os", SimpleNamespace(name="nt", path=os.path))
            patch.setattr(Path, "symlink_to", refuse)
            patch.setattr(windows, "make_junction", os.symlink)
            PLAIN_LINK(*arguments)

    monkeypatch.setattr(tree, "link", link)
    monkeypatch.setitem(freezing.SCRIPT_LIMITS, "max_bytes", len(LARGE) - 1)


@pytest.fixture
def on_another_drive(monkeypatch):
    def refuse(*_):
        raise OSError(errno.EXDEV, "The system cannot move the file to a different disk drive")

    monkeypatch.setattr(os, "link", refuse)


def submit_script():
    job = command_job(["train.py"], [])
    return freezing.freeze([job], SNAPSHOT, Consent(), is_command=False)


def replace(name, text):
    write(Path(), {"new": text})
    os.replace("new", name)


@pytest.mark.slow
def test_the_snapshot_of_a_command_has_neither_data_nor_secrets():
    write(Path(), files := {"scans.h5": "data", ".env": "password"})
    frozen = submit()
    assert read(SNAPSHOT) == {}
    assert not snapshot.describe_missing_links(frozen.plan, frozen.project)
    assert read(Started(frozen).folder) == files


def test_a_snapshot_has_hard_links_and_names_the_private_files_that_it_lacks():
    write(Path(), {"scans.h5": "data", ".env": "password", "images/a.png": "image"})
    frozen = submit_script()
    assert (SNAPSHOT / "scans.h5").samefile("scans.h5")
    assert (SNAPSHOT / "images").samefile("images")
    assert not (SNAPSHOT / ".env").exists()
    of_task = frozen.plan.model_copy(update={"kind": "task"})
    (absent,) = snapshot.describe_missing_links(of_task, frozen.project)
    assert "has no link to .env." in absent


def test_a_job_gets_the_data_of_its_start_although_its_snapshot_has_hard_links():
    write(Path(), {"rows.csv": "old", "gone.csv": "old"})
    frozen = submit_script()
    replace("rows.csv", "new")
    os.remove("gone.csv")
    assert read(Started(frozen).folder) == {"rows.csv": "new"}
    assert (SNAPSHOT / "rows.csv").read_text() == "new"
    assert not (SNAPSHOT / "gone.csv").exists()


def test_cleaning_removes_hard_links_but_keeps_a_file_that_has_replaced_one():
    write(Path(), files := {"scans.h5": "data", "cache.bin": "old"})
    root = submit_script().root
    replace(SNAPSHOT / "cache.bin", "the job's")
    cleaning._delete_code(Queue(), Path("runs/train"), root)
    assert read(SNAPSHOT) == {"cache.bin": "the job's"}
    assert read(Path()) == files


def test_a_snapshot_on_another_drive_is_refused(on_another_drive):
    write(Path(), {"scans.h5": "data"})
    with pytest.raises(JobError, match=r"link to scans\.h5, .* Developer Mode"):
        submit_script()
    assert not SNAPSHOT.exists()


def test_large_data_is_shared_with_the_workspace_and_is_no_output():
    write(Path(), {"scans.h5": LARGE})
    job = Started(submit())
    assert (job.folder / "scans.h5").samefile("scans.h5")
    Path("scans.h5").write_text("edited in place")
    assert not job.home.changes()
    assert not job.end()
    assert Path("scans.h5").stat().st_nlink == 1


@pytest.mark.slow
def test_a_job_that_replaces_large_data_keeps_the_earlier_version():
    write(Path(), {"scans.h5": LARGE})
    job = Started(submit())
    replace(job.folder / "scans.h5", "cleaned")
    assert not job.end()
    assert read(Path()) == {"scans.h5": "cleaned"}
    assert read(job.home.kept)[".replaced/scans.h5"] == LARGE


def test_large_data_on_another_drive_is_copied(on_another_drive):
    write(Path(), files := {"scans.h5": LARGE})
    job = Started(submit())
    assert read(job.folder) == files
    assert not job.end()


def test_large_data_that_can_be_neither_linked_nor_copied_stops_the_job(
    on_another_drive, monkeypatch
):
    write(Path(), {"scans.h5": LARGE})
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=len(LARGE)))
    with pytest.raises(JobError, match=r"neither link to .*scans\.h5 nor hold a copy"):
        Started(submit())


def test_the_links_of_another_machine_arrive_as_junctions_or_fail_the_job():
    job = Started(submit())
    write(folder := job.enter(), {"step-2/model.pt": "weights"})
    os.symlink("step-2", folder / "latest")
    os.symlink("step-2/model.pt", folder / "best.pt")
    assert "Its link best.pt cannot be created here" in job.end()
    assert job.outcome == "rejected"
    job.accept()
    assert Path("latest").samefile("step-2")
    assert not os.path.lexists("best.pt")


def test_a_file_above_the_project_has_a_hard_link_while_the_job_runs():
    write(Path(), {"../rows.csv": "rows"})
    job = Started(submit())
    assert (job.folder / "../rows.csv").samefile("../rows.csv")
    assert not job.end()
    assert Path("../rows.csv").stat().st_nlink == 1


def test_a_file_above_the_project_is_not_copied_and_counts_as_missed(on_another_drive):
    write(Path(), {"../passwords.txt": "secret", "../data/rows.csv": "rows"})
    job = Started(submit())
    assert (job.folder / "../data/rows.csv").read_text() == "rows"
    assert not (job.folder / "../passwords.txt").exists()
    name = job.name("../passwords.txt")
    for findings in ({"absent": [name, job.name("../none.txt")]}, {"listed": [job.name("..")]}):
        assert unlinked_files(job.home, messages.Findings(**findings)) == {name}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "has_developer_mode", "is_named"),
    [
        ("sh", False, True),
        ("sh", True, False),
        ("python", False, False),
        ("python with a child", False, True),
    ],
)
def test_a_job_that_cannot_be_observed_is_told_of_the_files_above_the_project(
    program, has_developer_mode, is_named, monkeypatch, tmp_path, on_another_drive
):
    monkeypatch.setattr(host, "os", SimpleNamespace(name="nt", path=os.path))
    monkeypatch.setenv("HOME", str(tmp_path))
    if has_developer_mode:
        monkeypatch.setattr(tree, "link", PLAIN_LINK)
    write(Path(), {"../rows.csv": "rows", "../.bash_history": ""})
    job = Started(submit(program=program.split()[0]))
    job.request(messages.ENTER, messages.Application(visit="v", own_token="token").encode())
    job.report(has_hidden_writes="child" in program)
    told = job.end()
    assert "../rows.csv" in told and "--input" in told if is_named else not told, told
    assert ".bash_history" not in told


def test_a_damaged_record_of_hard_links_keeps_its_other_entries():
    write(Path(), {"rows.csv": "rows", "folder/a": ""})
    file_links.add(Path("folder"), Path("rows.csv").absolute(), Path("folder/rows.csv"))
    with Path("folder", tree.LINKS_FILE).open("a") as record:
        record.write('["cut sh')
    kinds = {name: item.kind for name, item in file_links.scan(Path("folder")).items()}
    assert kinds == {"a": "file", "rows.csv": "link"}


@pytest.mark.parametrize(
    ("drive", "first", "stored"),
    [("C:", "C", "C%3A"), (r"\\nas\my data", "++nas+my data", "%5C%5Cnas%5Cmy%20data")],
)
def test_a_drive_has_a_plain_name_and_a_stored_job_keeps_its_own(drive, first, stored, monkeypatch):
    assert tree.name_of_drive(drive) == first
    assert tree.drive_of(first) == tree.drive_of(stored) == drive
    new = submit().plan
    old = new.model_copy(update={"folder": f"{stored}/project"})
    monkeypatch.setattr(plan, "name_of", lambda path: f"{first}/{path}")
    assert (new.name_of("a"), old.name_of("a")) == (f"{first}/a", f"{stored}/a")


@pytest.mark.parametrize("given", [r"D:\Work\project", "D:/Work/project", r"d:\work\Project"])
def test_each_spelling_of_the_project_leads_into_the_workspace(given):
    roots = {r"D:\Work\other": "D/Work/other", r"D:\Work\project": "D/Work/project"}
    location = Location(path=Path("/job"), roots=roots)
    assert location.relocate(f"--out={given}/a") == "--out=/job/D/Work/project/a"
    assert location.relocate(f"{given}2") == f"{given}2"


@pytest.mark.slow
def test_a_job_with_a_backslash_in_an_argument_does_not_go_to_linux(monkeypatch):
    monkeypatch.setattr(freezing, "os", SimpleNamespace(**{**vars(os), "name": "nt"}))
    assert r"the backslash in out\last.pt" in Started(submit(r"out\last.pt")).enter()
    assert Started(submit("out/last.pt")).enter().is_dir()
    job = command_job(["python", r"tools\train.py"], [])
    frozen = freezing.freeze([job], SNAPSHOT, Consent(), True)
    assert r"the backslash in tools\train.py" in frozen.plan.posix_obstacle


def test_a_job_that_uses_a_backslash_on_linux_starts_again_on_windows(monkeypatch):
    job = Started(submit(), can_continue=False)
    job.enter()
    monkeypatch.setattr(foreign_names, "is_valid_name", {"\\", ":"}.isdisjoint)
    job.report(absent=[job.name("hf:model")])
    assert not job.home.state.is_void
    job.report(absent=[job.name(r"data\rows.csv")])
    assert job.home.state.is_void
    assert r"data\rows.csv on laptop, where a backslash" in job.home.state.obstacle
