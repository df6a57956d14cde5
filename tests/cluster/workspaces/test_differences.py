"""A job's files arrive as it wrote them, or the job is not done."""

import base64
import gzip
import hashlib
import io
import json
import os
import pickle
import stat
import struct
import subprocess
import sys
import zipfile
import zlib
from pathlib import Path

import pytest

from coterie.cluster.workspaces import verdict
from coterie.cluster.workspaces.consent import record_pool_variables
from coterie.cluster.workspaces.delivery import show_new_files
from coterie.cluster.workspaces.home import HomeWorkspace
from coterie.cluster.workspaces.messages import STATUS, Status
from coterie.cluster.workspaces.observer import Observer
from coterie.cluster.workspaces.packages import Packages
from coterie.errors import JobError
from coterie.machine.files.written_paths import listen_for_writes
from coterie.pool import freezing, hosting
from coterie.pool.overview import fold_sweeps
from coterie.runs.folder.find_run import JOB_NAME_VARIABLE, reserve_folder
from tests.support.started_job import Started, project, read, submit, write  # noqa: F401

pytestmark = pytest.mark.usefixtures("project")
needs_posix = pytest.mark.skipif(os.name == "nt", reason="Windows has no such permissions.")


def zipped(data):
    with zipfile.ZipFile(buffer := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("manifest.txt", data * 10)
    return buffer.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize("is_away", [True, False])
def test_paths_in_text_lead_into_the_project_and_then_into_the_next_workspace(is_away):
    job = Started(submit(inputs=["."]))
    folder = job.enter() if is_away else job.folder
    write(folder, {"特征/0": "1", "list.txt": f"{folder}/特征/0\n"})
    write(folder, {"list.json": json.dumps(f"{folder}/特征/0")})
    assert not job.end()
    assert Path("list.txt").read_text() == f"{Path.cwd()}/特征/0\n"
    later = Started(submit(inputs=["."]))
    folder = later.enter()
    assert json.loads((folder / "list.json").read_text()) == f"{folder}/特征/0"
    assert not later.end()
    assert json.loads(Path("list.json").read_text()) == f"{Path.cwd()}/特征/0"


@pytest.mark.slow
@pytest.mark.parametrize(
    "pack", [pickle.dumps, gzip.compress, zipped, lambda data: data.decode().encode("utf-32")]
)
def test_a_path_that_cannot_be_rewritten_sends_the_job_home(pack):
    job = Started(submit())
    folder = job.enter()
    (folder / "index.bin").write_bytes(data := pack(os.fsencode(folder / "a")))
    (folder / "other.bin").write_bytes(pack(b"relative/a"))
    assert "paths in index.bin lead to a folder on laptop" in job.end()
    assert (job.outcome, os.path.exists("other.bin")) == ("repeat", False)
    job.accept()
    assert Path("index.bin").read_bytes() == data


@needs_posix
def test_links_that_leave_the_workspace_are_named(tmp_path):
    job = Started(submit())
    folder = job.enter()
    (folder / "data").symlink_to(tmp_path)
    (folder / "gone").symlink_to(tmp_path / "nothing")
    assert "It has linked data, gone to a path that only laptop has" in job.end()


@needs_posix
def test_permissions_arrive_also_if_nothing_else_has_changed():
    write(Path(), {"labels.csv": "1", "tool.sh": "true"})
    job = Started(submit(inputs=["."]))
    write(folder := job.enter(), {"own/key.bin": "1", "sealed/a": "1"})
    job.remote.send("v", is_last=True)
    show_new_files(job.home)
    modes = {"own": 0o700, "own/key.bin": 0o600, "sealed": 0o555, "labels.csv": 0o444}
    modes["tool.sh"] = 0o750
    for name, mode in modes.items():
        (folder / name).chmod(mode)
    assert not job.end()
    assert {name: stat.S_IMODE(os.stat(name).st_mode) for name in modes} == modes


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
def test_each_job_keeps_its_numbered_folder_whole(order):
    jobs = {name: Started(submit()) for name in "ab"}
    for name, job in jobs.items():
        files = {"logs/v0/settings": name, f"logs/v0/{name}.pt": name, f"logs/{name}/x": name}
        write(job.folder, files | {f"{name}.txt": str(job.folder / "logs/v0")})
        show_new_files(job.home)
    told = {name: jobs[name].end() for name in "ab"[::order]}
    moved = f"logs/v0-{jobs['b'].plan.id}"
    assert not told["a"]
    assert "has also written the folder logs/v0." in told["b"]
    assert (jobs["b"].outcome, jobs["b"].home.state.rivals) == ("repeat", [jobs["a"].plan.id])
    assert not (os.path.exists("logs/b"))
    assert not (os.path.exists("b.txt"))
    assert f"logs/v0 (now {moved})" in jobs["b"].accept()
    assert read(Path("logs/v0")) == {"settings": "a", "a.pt": "a"}
    assert read(Path(moved)) == {"settings": "b", "b.pt": "b"}
    assert (read(Path("logs/b")), Path("b.txt").read_text()) == ({"x": "b"}, os.path.abspath(moved))


def test_a_folder_is_not_merged_with_an_earlier_one_that_the_machine_lacked():
    write(Path(), earlier := {"logs/v0/settings": "earlier"})
    job = Started(submit(inputs=["train.py"]))
    write(job.enter(), {"logs/v0/settings": "job", "logs/v0/last.pt": "job"})
    assert "changed logs/v0 on a machine that lacked" in job.end()
    assert read(Path()) == earlier
    job.accept()
    moved = f"logs/v0-{job.plan.id}"
    assert read(Path()) == earlier | {f"{moved}/settings": "job", f"{moved}/last.pt": "job"}


def test_a_job_that_starts_later_does_not_write_into_the_folder_of_a_running_one():
    first = Started(submit())
    write(first.folder, {"out/a.pt": "a"})
    show_new_files(first.home)
    second = Started(submit())
    write(second.folder, {"out/b.pt": "b"})
    assert "has also written the folder out" in second.end()
    assert not first.end()
    assert read(Path()) == {"out/a.pt": "a"}


def test_the_folder_of_an_unfinished_job_is_named_and_stays_apart():
    job = Started(submit())
    write(Path(), direct := {"out/a.pt": "direct"})
    write(job.folder, {"out/b.pt": "job"})
    assert "Its version of out/b.pt is only in" in job.end(is_done=False)
    assert (read(Path()), read(job.home.kept)) == (direct, {"out/b.pt": "job"})


def test_the_project_has_only_the_best_trial_s_folder():
    sweep = submit()
    for name, is_best in (("first", True), ("best", True), ("worst", False)):
        trial = Started(sweep)
        write(trial.folder, {f"out/{name}.pt": name})
        assert not trial.end(True, is_best)
    assert read(Path()) == {"out/best.pt": "best"}


@pytest.mark.parametrize(("header", "outcome"), [("", "done"), ("name\n", "repeat")])
def test_lines_that_two_jobs_append_to_a_new_file_are_merged_without_a_header(header, outcome):
    jobs = {name: Started(submit()) for name in "ab"}
    for name, job in jobs.items():
        write(job.enter(), {"results.txt": f"{header}{name}\n"})
        job.report(appended=[job.name("results.txt")])
        job.end()
    assert jobs["b"].outcome == outcome
    assert Path("results.txt").read_text() == ("name\na\n" if header else "a\nb\n")


@pytest.mark.slow
@pytest.mark.parametrize("looked", ["", "absent", "listed"])
def test_an_earlier_job_s_log_keeps_a_job_at_home_only_once_it_looks_for_it(looked):
    first = Started(submit())
    write(first.folder, {"train.log": "1"})
    first.end()
    job = Started(submit(), can_continue=False)
    assert read(job.enter()) == {}
    found = {"absent": [job.name("nowhere")], "listed": []}
    if looked:
        found[looked].append(job.name("train.log" if looked == "absent" else "."))
    job.report(**found)
    assert job.home.state.is_void == bool(looked)
    assert ("looked for train.log" in job.home.state.obstacle) == bool(looked)


@pytest.mark.parametrize("may_go_home", [True, False])
def test_a_job_that_misses_something_despite_its_declared_inputs_is_not_done(tmp_path, may_go_home):
    write(Path(), {"weights.pt": "1", ".git/HEAD": "1", "../stats.npy": "1"})
    job = Started(submit(inputs=["train.py"]), may_go_home=may_go_home)
    job.enter()
    outside = [str(tmp_path / "stats.npy"), str(tmp_path / "nowhere")]
    job.report(absent=[job.name("weights.pt")], absent_outside=outside, has_git_failed=True)
    assert job.host.visitors["v"].is_dismissed == may_go_home
    told = job.end()
    assert job.outcome == ("repeat" if may_go_home else "rejected")
    assert all(each in told for each in ("for weights.pt,", f"{outside[0]} on", "--input .git."))


def test_a_python_job_needs_only_the_variables_that_it_reads(monkeypatch):
    monkeypatch.setenv("UNRELATED", "1")
    monkeypatch.setenv("RATE", "1")
    record_pool_variables()
    job = Started(submit(), can_continue=False)
    assert job.enter({}).is_dir()
    job.report(variables=["RATE"])
    assert job.home.state.is_void
    assert "read the variable RATE," in job.home.state.obstacle


def test_a_run_within_a_command_does_not_take_the_name_of_its_job(monkeypatch):
    monkeypatch.setenv(JOB_NAME_VARIABLE, "loop-2")
    names = [reserve_folder(Path("runs"), each).name for each in ("loop", "other")]
    assert names == ["loop-2-run", "other"]


def test_a_note_names_folders_in_place_of_many_files():
    names = [f"~/study/{number}/a" for number in range(20)]
    assert verdict.list_paths([*names, "~/b"]) == "~/b, ~/study/"


@pytest.fixture
def observe(tmp_path, monkeypatch):
    """Return a function that runs a command as another machine does, and returns its findings."""
    for name in ("home", "store/visit", "store/job"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    start = "from coterie.cluster.workspaces.inside import *; import subprocess, sys;"
    start += "observe_job(False); sys.exit(subprocess.call(sys.argv[1:]))"

    def observe(*words, has_listener=True, required=()):
        folder, workspace = tmp_path / "store/visit", tmp_path / "store/job"
        observer = Observer(folder, workspace, is_at_home=False)
        with listen_for_writes(observer.on_write, observer.on_read) as address:
            if has_listener and not address:
                pytest.skip("Only Linux reports the writes of other processes.")
            location = {"path": str(workspace), "roots": {}, "listener": address * has_listener}
            location["watch_variables"] = observer.variables(True, ["RATE", "OTHER"], required)
            (folder / "location.json").write_text(json.dumps(location))
            env = os.environ | {"COTERIE_VISIT": str(folder), "OTHER": "1"}
            command = [sys.executable, "-c", start, *words]
            exit_code = subprocess.call(command, cwd=workspace, env=env)
            return exit_code, observer.summary(())

    return observe


def test_a_machine_can_turn_the_filter_off(monkeypatch):
    monkeypatch.setenv("COTERIE_OBSERVE_WRITES", "off")
    with listen_for_writes(print, print) as address:
        assert address == ""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(("code", "is_hidden"), [("os.system('true')", True), ("pass", False)])
def test_without_the_filter_a_subprocess_counts_as_unobserved(observe, code, is_hidden):
    _, found = observe(sys.executable, "-c", f"import os; {code}", has_listener=False)
    assert found.has_hidden_writes == is_hidden


@pytest.mark.processes
def test_without_the_filter_a_library_of_ctypes_counts_as_unobserved(observe):
    code = "import sys; [sys.audit('ctypes.dlopen', each) for each in ('./reader.so', 'libc.so')]"
    _, found = observe(sys.executable, "-c", code, has_listener=False)
    assert found.unobserved_packages == ["reader.so"]


@pytest.mark.processes
def test_the_writes_of_any_program_are_observed(observe):
    script = """
        echo 1 > ~/a; cp ~/a ~/b.tmp; mv ~/b.tmp ~/b; echo 1 > ~/scratch; rm ~/scratch
        mkdir -p ~/.cache/torch; echo 1 > ~/.cache/torch/c; echo 1 > /dev/null
        ln -s ~ link; (cd link; echo 1 > c); echo 1 >> log; echo 1 > new; echo 2 >> new
    """
    exit_code, found = observe("sh", "-ec", script)
    assert (exit_code, found.left_outside, found.appended) == (0, ["~/a", "~/b", "~/c"], ["log"])
    assert not found.has_hidden_writes


@pytest.mark.processes
def test_python_is_observed_on_any_system(observe):
    code = """if True:
        import glob, os, pathlib, sys
        dict(os.environ), os.getenv("RATE"), glob.glob("data/*"), pathlib.Path("w.pt").exists()
        os.makedirs("out/a"), os.listdir("out"), (pathlib.Path.home() / "a").write_text("1")
        sys.audit("coterie.unwatched", True), os.listdir("."), os.path.exists("records")
    """
    exit_code, found = observe(sys.executable, "-c", code, has_listener=False)
    assert (exit_code, found.variables, found.left_outside) == (0, ["RATE"], ["~/a"])
    absent = [name for name in found.absent if not name.endswith(".py")]
    assert (absent, found.listed) == (["data", "w.pt"], ["out"])


@pytest.mark.processes
def test_a_process_ends_when_it_reads_a_variable_that_it_must_not_lack(observe):
    code = "import os; os.getenv('RATE'); open('trained', 'w')"
    exit_code, found = observe(sys.executable, "-c", code, has_listener=False, required=["RATE"])
    assert (exit_code, found.variables) == (78, ["RATE"])


@pytest.mark.processes
def test_the_user_s_own_sitecustomize_still_runs(observe, tmp_path, monkeypatch):
    write(tmp_path / "own", {"sitecustomize.py": "MARK = 5"})
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "own"), prepend=os.pathsep)
    code = "import sitecustomize; raise SystemExit(sitecustomize.MARK)"
    assert observe(sys.executable, "-c", code, has_listener=False)[0] == 5


@pytest.mark.parametrize("data", [b"text", b"\0binary"])
def test_cleaning_keeps_the_links_that_a_binary_file_may_need(data):
    job = Started(submit())
    (job.folder / "index").write_bytes(data)
    job.end()
    HomeWorkspace(job.plan, job.home.run, job.home.kept).remove(keeps_links=False)
    assert (job.folder / "index").exists() == (data != b"text")


@pytest.mark.parametrize("release", ["1.0", "2.0"])
def test_another_version_of_a_package_is_named(monkeypatch, release):
    monkeypatch.setattr(freezing, "find_packages", lambda *_: Packages(required={"plum": "2.0"}))
    job = Started(submit())
    job.home.run.mkdir()
    job.enter()
    job.request(STATUS, Status(visit="v", number=1, versions={"plum": release}).encode())
    hosting._record_machines(job.host)
    told = job.end()
    assert "on laptop with plum 1.0 instead of 2.0" in told if release == "1.0" else not told
    assert job.outcome == ("repeat" if release == "1.0" else "done")


def test_the_row_of_a_sweep_shows_a_trial_s_note():
    trial = {"state": "done", "sweep": "s", "devices": [], "submitted_s": 0, "ended_s": 1}
    trial |= {"fraction": 1, "is_in_background": False}
    trials = [trial | {"id": n, "name": f"s-{n}", "reason": "A note." * n} for n in (0, 1)]
    assert fold_sweeps(trials)[0]["reason"] == "Trials: 2 done. s-1: A note."


def test_a_file_with_the_second_name_of_a_resumed_script_s_folder_is_named():
    job = Started(submit())
    write(job.enter(), {"12-00/best.txt": "12-30/a.pt", "12-00/a.pt": "1"})
    job.report(removed_links=[job.name("12-30")])
    assert "does not exist in 12-00/best.txt" in job.end()


def test_a_pth_file_from_another_machine_is_set_aside_only_if_python_could_run_it():
    job = Started(submit())
    write(job.enter(), {"rng.pth": "7", "hook.pth": "import os", "site-packages/a.pth": "lib"})
    assert "written hook.pth, site-packages/a.pth on laptop" in job.end()
    job.accept()
    assert read(Path()) == {"rng.pth": "7"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("record", "is_outdated"),
    [
        (lambda data, starts: hashlib.sha256(data).hexdigest().encode(), True),
        (lambda data, starts: gzip.compress(hashlib.sha512(data).hexdigest().encode() * 9), True),
        (lambda data, starts: zipped(struct.pack("<9q", *starts)), True),
        (lambda data, starts: json.dumps(dict(enumerate(starts))).encode(), True),
        (lambda data, starts: struct.pack("<9q", *starts), True),
        (lambda data, starts: pickle.dumps(starts), True),
        (lambda data, starts: b"%d" % zlib.crc32(data), True),
        (lambda data, starts: b"0.%d" % zlib.crc32(data), False),
        (lambda data, starts: pickle.dumps({"sum": f"{zlib.adler32(data):08x}"}), True),
        (lambda data, starts: base64.b64encode(hashlib.sha3_256(data).digest()), True),
        (lambda data, starts: json.dumps([*range(9999)]).encode(), False),
    ],
)
def test_a_file_with_checksums_or_offsets_keeps_its_paths(record, is_outdated):
    job = Started(submit())
    lines = [f"{job.folder}/{number}.wav\n".encode() for number in range(9)]
    starts = [number * len(lines[0]) for number in range(9)]
    (job.folder / "list.txt").write_bytes(data := b"".join(lines))
    (job.folder / "index").write_bytes(record(data, starts))
    assert not job.end()
    assert (Path("list.txt").read_bytes() == data) == is_outdated


def test_paths_that_were_kept_for_a_checksum_work_after_cleaning_or_send_the_job_home():
    for is_away in (True, False):
        job = Started(submit())
        folder = job.enter() if is_away else job.folder
        text = f"{folder}/a.wav"
        sums = hashlib.md5(text.encode()).hexdigest()
        write(folder, {"a.wav": "sound", "list.txt": text, "sums": sums})
        job.end()
        assert job.outcome == ("repeat" if is_away else "done")
    HomeWorkspace(job.plan, job.home.run, job.home.kept).remove(keeps_links=False)
    assert Path(Path("list.txt").read_text()).read_text() == "sound"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text", "is_found"),
    [
        ("sums", "9f3c1e7a55d0b2c4  list.txt", True),
        ("sums", '{{\n "list.txt": {{\n  "crc32c": "yZRlqg=="\n }}\n}}', True),
        ("sums", "3015617425 {size}", True),
        ("list.txt.sum", "3015617425", True),
        ("list.crc", "0x9F3C1E7A", True),
        ("sums", "9f3c1e7a55d0b2c4  other-list.txt", False),
        ("log", "20240131 Namespace(checkpoints='a', manifest='list.txt')", False),
        ("commit.txt", "9f3c1e7a55d0b2c4", False),
        ("log", "{time} list.txt: loss 0.123456789, 12345678.5 bytes in runs/9f3c1e7a/a", False),
    ],
)
def test_a_checksum_of_any_kind_is_found_by_the_file_that_it_stands_with(name, text, is_found):
    job = Started(submit())
    write(job.folder, {"list.txt": f"{job.folder}/a.wav"})
    found = (job.folder / "list.txt").stat()
    write(job.folder, {name: text.format(size=found.st_size, time=int(found.st_mtime))})
    assert not job.end()
    assert (Path("list.txt").read_text() == f"{job.folder}/a.wav") == is_found


@pytest.mark.parametrize("is_of_list", [True, False])
def test_a_checksum_that_a_job_computes_of_an_input_with_replaced_paths_is_named(is_of_list):
    write(Path.cwd(), {"list.txt": f"{Path.cwd()}/0.wav\n"})
    job = Started(submit(inputs=["."]))
    source = job.enter() / ("list.txt" if is_of_list else "train.py")
    write(source.parent, {"version": hashlib.sha256(source.read_bytes()).hexdigest()})
    told = job.end()
    assert "offsets in version do not fit" in told if is_of_list else not told, told


def test_a_machine_refuses_an_input_whose_checksum_would_become_wrong():
    text = f"{Path.cwd()}/0.wav\n"
    write(Path.cwd(), {"list.txt": text, "sums.txt": hashlib.md5(text.encode()).hexdigest()})
    job = Started(submit(inputs=["."]))
    with pytest.raises(JobError, match=r"offsets in sums\.txt would not fit"):
        job.enter()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("has_listener", [False, True])
def test_temporary_files_that_are_gone_get_no_note(observe, tmp_path, has_listener):
    code = "import sys, tempfile as t; t.tempdir = sys.argv[1]; "
    code += "t.TemporaryFile().close(); t.NamedTemporaryFile().close()"
    exit_code, found = observe(sys.executable, "-c", code, str(tmp_path), has_listener=has_listener)
    assert (exit_code, found.left_outside) == (0, [])


@pytest.mark.parametrize("is_away", [True, False])
def test_hard_links_arrive_as_links_and_a_lost_one_is_named(is_away):
    write(Path(), {"old.pt": "old"})
    job = Started(submit(inputs=["."]))
    write(folder := job.enter() if is_away else job.folder, {"1.pt": "new", "copy.pt": "new"})
    os.link(folder / "1.pt", folder / "best.pt")
    os.link(folder / "old.pt", folder / "backup.pt")
    assert not job.end()
    assert os.path.samefile("1.pt", "best.pt")
    assert os.path.samefile("old.pt", "backup.pt")
    assert not os.path.samefile("1.pt", "copy.pt")
    later = Started(submit())
    write(later.folder, {"best.pt": "changed"})
    assert "one of the hard links 1.pt, best.pt" in later.end()
    assert later.outcome == "rejected"


@needs_posix
@pytest.mark.parametrize("missing", [[], [None]])
def test_a_state_of_0_22_without_permissions_shows_only_real_changes(missing):
    job = Started(submit())
    path = job.home.path.with_suffix(".json")
    state = json.loads(path.read_text())
    state["initial"] = {name: item[:5] + missing for name, item in state["initial"].items()}
    path.write_text(json.dumps(state))
    write(job.home.path / job.home.plan.folder, {"model.pt": "weights"})
    home = HomeWorkspace(job.home.plan, job.home.run, job.home.kept)
    assert [*home.changes()] == [job.name("model.pt")]
