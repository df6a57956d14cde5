"""What a job's workspace holds, what leaves the machine, and what reaches the project."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.files import block_hash
from coterie.cluster.workspaces import messages, remote
from coterie.cluster.workspaces.consent import Consent, record_pool_variables
from coterie.cluster.workspaces.delivery import show_new_files
from coterie.cluster.workspaces.packages import Packages
from coterie.pool import freezing
from tests.support.started_job import Started, project, read, submit, write  # noqa: F401

pytestmark = pytest.mark.usefixtures("project")


def test_settings_are_those_of_the_submission_and_data_is_that_of_the_start():
    write(Path(), dict.fromkeys(["a.yaml", ".env", "lib/net.py", "rows.csv", "../b.toml"], "old"))
    frozen = submit("--config=../b.toml")
    write(Path(), dict.fromkeys(["a.yaml", ".env", "added.yaml", "rows.csv", "../b.toml"], "start"))
    shutil.rmtree("lib")
    job = Started(frozen)
    write(Path(), {"rows.csv": "later"})
    old = dict.fromkeys(["a.yaml", ".env", "lib/net.py"], "old")
    assert read(job.folder) == old | {"rows.csv": "start"}
    assert (job.folder / "../b.toml").read_text() == "old"
    assert Path("runs/train.code/.env").is_symlink()


def test_code_behind_a_link_or_in_an_input_is_frozen():
    files = dict.fromkeys(["../linked/a.py", "../named/b.py", "../named/rows.csv"], "old")
    write(Path(), files | {"train.py": "sys.path.append('../named')"})
    Path("lib").symlink_to("../linked")
    frozen = submit(inputs=["../named"])
    write(Path(), dict.fromkeys(files, "new"))
    folder = Started(frozen).folder
    names = ["lib/a.py", "../named/b.py", "../named/rows.csv"]
    assert [(folder / name).read_text() for name in names] == ["old", "old", "new"]


def test_a_job_reads_what_an_earlier_job_has_written():
    write(Path(), {"vocab.json": "old"})
    first, second = Started(submit()), submit()
    write(first.folder, outputs := {"vocab.json": "newer", "split.json": "[]"})
    first.end()
    assert read(Started(second).folder) == outputs


def test_two_jobs_with_the_same_paths_keep_their_results_and_their_rows():
    write(Path(), {"model.pt": "the user's", "rows.csv": "name\n"})
    jobs = {name: Started(submit(inputs=["rows.csv"])) for name in ("a", "bb")}
    for name, job in jobs.items():
        write(job.folder, {"model.pt": name, "rows.csv": f"name\n{name}\n"})
    assert not jobs["a"].end()
    assert "Another job has also written model.pt" in jobs["bb"].end()
    assert read(Path()) == {"model.pt": "bb", "rows.csv": "name\na\nbb\n"}
    assert [read(job.home.kept)["model.pt"] for job in jobs.values()] == [*jobs]
    assert read(jobs["a"].home.kept)[".replaced/model.pt"] == "the user's"


def test_a_script_does_not_replace_the_files_of_its_job_s_run():
    job = Started(submit())
    log = f"runs/{job.plan.id}/events.jsonl"
    write(Path(), {log: "the pool's"})
    write(job.folder, {log: "the script's"})
    assert "reserved for Git or for the job's own run" in job.end()
    assert Path(log).read_text() == "the pool's"
    assert (job.home.kept / log).read_text() == "the script's"


def test_what_the_user_has_edited_meanwhile_is_neither_replaced_nor_deleted():
    write(Path(), {"notes.txt": "1", "plan.txt": "1"})
    job = Started(submit())
    write(Path(), edits := {"notes.txt": "edited", "plan.txt": "edited"})
    write(job.folder, {"notes.txt": "job"})
    (job.folder / "plan.txt").unlink()
    assert "notes.txt, which something other than a job has changed" in job.end()
    assert job.outcome == "rejected"
    job.accept()
    assert read(Path()) == edits


def test_a_job_that_fails_because_its_workspace_is_deleted_leaves_the_project_whole():
    write(Path(), files := {"data/a": "1"})
    job = Started(submit())
    shutil.rmtree(job.folder)
    job.end(is_done=False)
    assert read(Path()) == files


def test_trials_do_not_see_each_other_and_the_project_gets_the_best():
    write(Path(), {"rows.csv": "direct"})
    sweep = submit()
    for name, is_best in (("first", True), ("best", True), ("worst", False)):
        trial = Started(sweep)
        (trial.folder / "out").mkdir()
        assert read(trial.folder) == {"rows.csv": "direct"}
        write(trial.folder, {"out/last.pt": name, "rows.csv": name})
        trial.end(True, is_best)
    assert read(Path()) == {"out/last.pt": "best", "rows.csv": "best"}


def test_a_new_attempt_has_no_file_of_the_interrupted_one_which_is_kept():
    job = Started(submit())
    write(job.folder, {"out/log.txt": "1"})
    show_new_files(job.home)
    assert read(Path()) == {"out/log.txt": "1"}
    job.home.create()
    assert not (job.folder / "out").exists()
    assert read(job.home.kept) == {".interrupted/out/log.txt": "1"}


def test_paths_above_the_project_and_absolute_paths_in_results_stay_valid():
    write(Path(), {"../data/rows.csv": "1"})
    job = Started(submit())
    write(job.folder, {"../out/a": (job.folder / "../data/rows.csv").read_text(), "b": "2"})
    job.end()
    assert (Path("../out/a").read_text(), (job.folder / "b").read_text()) == ("1", "2")


def test_data_beyond_the_limits_is_linked_and_can_still_be_sent_and_renamed(monkeypatch):
    monkeypatch.setattr(freezing, "SCRIPT_LIMITS", {"max_files": 2, "max_bytes": 10})
    write(Path(), files := {"big.pt": "x" * 20, "many/a": "a", "many/b": "b", "many/c": "c"})
    job = Started(submit(inputs=["."]))
    assert all((job.folder / name).is_symlink() for name in ("big.pt", "many"))
    assert read(job.enter()) == files
    (job.folder / "big.pt").rename(job.folder / "big.bak")
    write(job.folder, {"big.pt": "new"})
    job.end()
    assert read(Path()) == files | {"big.bak": "x" * 20, "big.pt": "new"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "words", "inputs", "reason"),
    [
        ({"a.yaml": "1"}, [], [], "It might read a.yaml"),
        ({".env": "1"}, [], ["."], "It might read .env"),
        ({"data/credentials.json": "1"}, [], ["data"], "It might read data/credentials.json"),
        ({"../data/a": "1"}, ["--data=../data"], ["."], "outside the project"),
        ({".data/a": "1", ".project-root": "1"}, [], ["."], "It might read .data/a."),
        ({"runs/first/.queued": "1"}, ["runs/first/best.pt"], ["."], "might read runs/first"),
        ({}, ["--data=/dev/shm/rows"], ["."], "outside the project"),
        ({}, ["--out", "../new"], ["."], "outside the project"),
    ],
)
def test_a_job_stays_at_home_without_what_it_might_read(files, words, inputs, reason):
    write(Path(), files)
    if "/dev/shm" in str(words) and not os.path.isdir("/dev/shm"):
        pytest.skip("This system has no /dev/shm.")
    assert reason in Started(submit(*words, inputs=inputs)).enter()


@pytest.mark.parametrize("theirs", ["same", "older"])
def test_a_machine_with_its_own_copy_qualifies_only_with_the_same_content(theirs):
    write(Path(), {"data/a.txt": "same", "../laptop/data/a.txt": theirs, "../laptop/own": "1"})
    result = Started(submit()).enter()
    assert read(result) == {"data/a.txt": "same"} if theirs == "same" else "a.txt" in result


def test_declared_inputs_excuse_only_the_usual_variables_that_the_code_does_not_name(monkeypatch):
    write(Path(), {"train.py": "os.getenv('NAMED')"})
    monkeypatch.setenv("NAMED", "1")
    monkeypatch.setenv("AMBIENT", "1")
    record_pool_variables()
    monkeypatch.setenv("FOR_THIS_JOB", "1")
    assert "AMBIENT" in submit(program="sh").plan.needed_variables
    assert "read FOR_THIS_JOB, NAMED." in Started(submit(program="sh", inputs=["."])).enter({})
    passed = ["NAMED", "FOR_THIS_JOB=2"]
    assert Started(submit(program="sh", inputs=["."], env=passed)).enter({}).is_dir()
    assert "might read FOR_THIS_JOB. To send" in Started(submit(inputs=["."])).enter({})


def test_consent_is_remembered_for_one_folder_until_it_is_replaced(monkeypatch):
    Consent(inputs=["data"]).remember()
    assert Consent(inputs=["more"]).with_remembered().inputs == ["data", "more"]
    with monkeypatch.context() as patch:
        patch.chdir("..")
        assert not Consent().with_remembered().inputs
    Consent().remember()
    assert not Consent().with_remembered().inputs


def test_nothing_but_code_and_inputs_can_be_obtained(monkeypatch):
    private = ["CANARY.csv", "a.yaml", ".env", ".git/hook.py", ".own/x.py", "../b.py", "secrets.py"]
    write(Path(), dict.fromkeys(private, "CANARY") | {"data/a": "public"})
    monkeypatch.setenv("SSH_PASSWORD", "CANARY")
    job = Started(submit(inputs=["data"]))
    (job.folder / "a.yaml").rename(job.folder / "renamed")
    assert read(job.enter()) == {"data/a": "public"}
    assert not any(b"CANARY" in response for _, response in job.traffic)
    with pytest.raises(FetchError):
        job.request(messages.BLOCKS, block_hash(b"CANARY").encode())


def test_a_module_that_is_named_like_a_secret_is_sent_if_it_is_named():
    write(Path(), {"secrets.py": "LENGTH = 8"})
    assert "secrets.py" in read(Started(submit(inputs=[".", "secrets.py"])).enter())


def test_content_is_sent_once_although_a_job_edits_it_and_the_cache_has_a_limit(monkeypatch):
    write(Path(), files := {"a": "same", "b": "same", "c": "other"})
    for expected, limit_bytes in ((3, 100), (0, 0), (3, 0)):
        monkeypatch.setattr(remote, "MAX_CACHE_BYTES", limit_bytes)
        job = Started(submit(inputs=["."]))
        folder = job.enter()
        assert read(folder) == files
        write(folder, {"a": "edit"})
        assert sum(service == messages.BLOCKS for service, _ in job.traffic) == expected


def test_another_machine_adds_no_code_and_writes_nowhere_else():
    write(Path(), {".git/config": "own", "../other/a": "own"})
    job = Started(submit())
    names = ["train.py", "numpy/__init__.py", ".git/config", "../other/a"]
    write(job.enter(), dict.fromkeys(names, "theirs") | {"out/train.py": "pass"})
    assert "may not add code" in job.end()
    job.accept()
    assert read(Path()) == {".git/config": "own", "out/train.py": "pass"}
    assert (Path("train.py").read_text(), Path("../other/a").read_text()) == ("pass", "own")
    assert read(job.home.kept)["numpy/__init__.py"] == "theirs"


@pytest.mark.parametrize("is_updated", [True, False])
def test_a_file_that_two_machines_have_written_keeps_both_versions(is_updated):
    job = Started(submit())
    write(job.enter(), {"scores.db": "laptop"})
    write(job.folder, {"scores.db": "desk"})
    job.report(updated=[job.name("scores.db")] * is_updated)
    assert ("Several machines" in job.end()) == is_updated
    if is_updated:
        job.accept()
    assert read(job.home.kept) == {"scores.db": "laptop", ".other-machines/scores.db": "desk"}


def test_a_machine_does_not_replace_a_file_that_it_has_never_seen():
    write(Path(), {"rows.csv": "earlier\n"})
    job = Started(submit(inputs=["train.py"]))
    write(job.enter(), {"rows.csv": "appended\n"})
    job.remote.send("v", is_last=True)
    status = messages.Status(visit="v", number=1, phase="left", is_writer=True)
    job.request(messages.STATUS, status.encode())
    job.host.finish(has_succeeded=True)
    assert "changed rows.csv on a machine that lacked" in job.end()
    assert read(Path()) == {"rows.csv": "earlier\n"}


def test_a_job_sees_its_own_commit_moves_no_branch_and_sends_no_ignored_code():
    def git(*words, cwd="."):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
        return subprocess.check_output(["git", *identity, *words], cwd=cwd)

    write(Path(), {".gitignore": "runs\nlocal.py", "local.py": "1", "tool": "#!/bin/sh"})
    Path("tool").chmod(0o755)
    for words in (["init"], ["add", "."], ["commit", "-m", "first"]):
        git(*words)
    frozen, first = submit(inputs=["train.py"]), git("describe", "--always")
    write(Path(), {"tool": "#!/bin/bash"})
    git("commit", "-am", "second")
    job, second = Started(frozen), git("describe", "--always")
    assert git("describe", "--always", "--dirty", cwd=job.folder) == first
    git("commit", "--allow-empty", "-m", "results", cwd=job.folder)
    assert read(job.enter()) == {"tool": "#!/bin/sh"}
    assert "reserved for Git" in job.end()
    job.accept()
    assert git("describe", "--always", "--dirty") == second


def test_a_large_folder_on_the_import_path_is_not_sent_as_code(monkeypatch):
    write(Path(), {f"lib/{number}.csv": "CANARY" for number in range(3)})
    monkeypatch.setattr(freezing, "SCRIPT_LIMITS", {"max_files": 2, "max_bytes": 100})
    packages = Packages(search_path=[os.path.abspath("lib")])
    monkeypatch.setattr(freezing, "find_packages", lambda *_: packages)
    assert read(Started(submit(inputs=["train.py"])).enter()) == {}


def test_a_secret_that_looks_like_a_path_stays_out_of_the_queue(monkeypatch, tmp_path):
    monkeypatch.setenv("TOKEN", str(tmp_path / "CANARY"))
    frozen = submit(inputs=["."], secrets=["TOKEN"])
    assert "CANARY" not in frozen.plan_for_job()
    assert "TOKEN is a path" in frozen.plan.obstacle


def test_an_unfinished_job_replaces_nothing():
    write(Path(), {"model.pth": "trained", "log.txt": "1\n"})
    job = Started(submit())
    write(job.folder, {"model.pth": "tra", "log.txt": "1\n2\n", "new.txt": "1"})
    assert "Its version of log.txt, model.pth is only in" in job.end(is_done=False)
    assert read(Path()) == {"model.pth": "trained", "log.txt": "1\n", "new.txt": "1"}
    assert read(job.home.kept)["model.pth"] == "tra"


def test_the_hidden_outputs_of_an_earlier_job_keep_a_job_at_home_only_once_it_reads_them():
    first, second = Started(submit()), submit(inputs=["."])
    write(first.folder, {".cache/features": "1", "server.pem": "1"})
    first.end()
    assert "its own --input" in Started(submit(program="sh", inputs=["."])).enter()
    job = Started(second, can_continue=False)
    assert read(job.enter()) == {}
    job.report(absent=[job.name(".cache/features")])
    assert job.home.state.is_void
    assert ".cache/features" in job.home.state.obstacle
