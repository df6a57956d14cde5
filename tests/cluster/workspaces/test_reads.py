"""A job is judged by what its programs read, and not by what its source text mentions."""

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from coterie.cluster.workspaces import messages, stored_records
from coterie.cluster.workspaces.observer import Observer
from coterie.cluster.workspaces.startup import sitecustomize
from coterie.machine.files.written_paths import listen_for_writes
from coterie.runs.folder.written_files import stamp_of
from tests.support.started_job import Started, project, submit, write  # noqa: F401

pytestmark = pytest.mark.usefixtures("project")
START = """
import subprocess, sys
from coterie.cluster.workspaces.inside import observe_job
observe_job(False)
sys.exit(subprocess.call(sys.argv[1:]))
"""
WITHOUT_ROOT = """
import array  # `recv_fds` imports it, when the library may no longer be readable.
import ctypes, os, subprocess, tempfile
from coterie.machine.files.written_paths import listen_for_writes, report_writes
if not os.getuid():
    os.setuid(65534)
    ctypes.CDLL(None).prctl(4, 1, 0, 0, 0)  # A change of the user has hidden this process's memory.

def run():
    if report_writes(address, True):
        subprocess.run(["/bin/sh", "-c", "test -f read; echo 1 > written"], cwd=folder)

see = lambda path, *_: print(os.path.basename(path))
with tempfile.TemporaryDirectory(dir="/tmp") as folder, listen_for_writes(see, see) as address:
    if not (pid := os.fork()):
        run()
        os._exit(0)
    os.waitpid(pid, 0)
"""
SECOND_LISTENER = """
import ctypes, os, platform, struct, sys
from coterie.machine.files.written_paths import listen_for_writes, report_writes
allow = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0x7FFF0000))
numbers = map(ctypes.c_long, ({"x86_64": 317, "aarch64": 277}[platform.machine()], 1, 8))
assert ctypes.CDLL(None).syscall(*numbers, struct.pack("HP", 1, ctypes.addressof(allow))) >= 0
os.setuid(int(sys.argv[1]))
with listen_for_writes(print, print) as address:
    assert not report_writes(address, True)
print(ctypes.CDLL(None).prctl(*map(ctypes.c_ulong, (39, 0, 0, 0, 0))))  # PR_GET_NO_NEW_PRIVS
"""


def run(job, *words, has_filter=True, is_at_home=False):
    """Run a command in the job's workspace, and report what was observed."""
    if is_at_home:
        job.request(messages.ENTER, messages.Application(visit="v", own_token="token").encode())
    folder = job.folder if is_at_home else job.enter()
    workspace = job.home.path if is_at_home else job.remote.path
    (state := workspace.with_suffix(".state")).mkdir()
    observer = Observer(state, workspace, is_at_home)
    with listen_for_writes(observer.on_write, observer.on_read, observer.on_interrupt) as address:
        if has_filter and not address:
            pytest.skip("Only Linux reports the writes of other processes.")
        location = {"path": str(workspace), "roots": {}, "listener": address * has_filter}
        location["watch_variables"] = observer.variables(not is_at_home, [], [])
        (state / "location.json").write_text(json.dumps(location))
        env = os.environ | {"COTERIE_VISIT": str(state)}
        subprocess.run([sys.executable, "-c", START, *words], cwd=folder, env=env, check=True)
    job.report(**dict(findings := observer.summary(())))
    return findings


def python(code):
    return sys.executable, "-c", code


def test_a_script_that_does_not_run_keeps_no_job_at_home():
    write(Path(), {"../x/a.py": "", "other.py": "open('../x/a.py'), Path.home(), 'git'"})
    assert isinstance(Started(submit()).enter(), Path)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("words", "name"),
    [
        (["sh", "-c", "test -f weights.pt || true"], "weights.pt"),
        (["sh", "-c", "cat ../x/a.py || true"], "../x/a.py"),
        (["sh", "-c", "echo data/*"], "data/b"),
        (["sh", "-c", "echo runs/*/best.*"], "runs/first"),
        (python("import ctypes; ctypes.CDLL(None).fopen(b'weights.pt', b'r')"), "weights.pt"),
        (python("import sys, importlib.util as u; sys.path += ['../x']; u.find_spec('a')"), "../x"),
        (["sh", "-c", "cat data/a; test -f nowhere || mkdir -p out/a # weights.pt"], ""),
        (python("open('weights.pt', 'w')"), ""),
        (python("import os, train; os.makedirs('data/c/d'); os.removedirs('data/c/d')"), ""),
    ],
)
def test_what_any_program_misses_is_named(words, name):
    write(Path(), dict.fromkeys(["weights.pt", "../x/a.py", "data/a", "data/b", "data/c/e"], "1"))
    write(
        Path(),
        {"runs/first/events.jsonl": '{"seq": 0, "time_s": 0}', "runs/first/best.safetensors": ""},
    )
    run(job := Started(submit(inputs=["data/a"])), *words)
    told = job.end()
    assert f"It has looked for {name}" in told if name else not told, told


OWN_LOOK = f"from {stamp_of.__module__} import stamp_of; stamp_of('weights.pt')"
OPEN_AT_2 = "import ctypes; ctypes.CDLL(None).syscall(437, -100, b'weights.pt', bytes(24), 24)"


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "has_filter", "is_named"),
    [
        (["sh", "-c", "test -L weights.pt || true"], True, True),
        (["sh", "-c", "readlink weights.pt || true"], True, True),
        (["sh", "-c", "unlink weights.pt || true"], True, True),
        (python(OPEN_AT_2), True, True),
        (python("import os; os.path.lexists('weights.pt')"), True, True),
        (python("import os; os.path.islink('weights.pt')"), False, True),
        (python("import os; os.path.realpath('weights.pt')"), True, False),
        ([sys.executable, "-Pc", OWN_LOOK], True, False),
        ([sys.executable, "-Pc", OWN_LOOK], False, False),
    ],
)
def test_a_look_that_follows_no_link_is_named_unless_it_is_coterie_s(words, has_filter, is_named):
    write(Path(), {"weights.pt": "1"})
    run(job := Started(submit(inputs=["train.py"])), *words, has_filter=has_filter)
    told = job.end()
    assert "It has looked for weights.pt" in told if is_named else not told, told


@pytest.mark.processes
@pytest.mark.slow
def test_a_program_whose_calls_bypass_the_filter_is_named():
    code = "import ctypes; ctypes.CDLL(None).syscall(425, 0, None)"  # This is `io_uring_setup`.
    run(job := Started(submit()), sys.executable, "-Sc", code)
    assert "Coterie cannot see on laptop" in job.end()


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(("call", "is_named"), [(5, True), (20, False)], ids=["open", "getpid"])
def test_a_32_bit_program_that_uses_files_is_named(tmp_path, call, is_named):
    calls = f"mov ${call}, %eax; mov $0, %ebx; int $0x80; mov $1, %eax; int $0x80"
    (source := tmp_path / "old.s").write_text(f".globl _start\n_start: {calls}\n")
    try:
        program = str(tmp_path / "old")
        subprocess.run(["gcc", "-m32", "-nostdlib", "-static", "-o", program, source], check=True)
        subprocess.run([program], check=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("This machine cannot build or run a program for 32-bit x86.")
    run(job := Started(submit()), program)
    told = job.end()
    assert "Coterie cannot see on laptop" in told if is_named else not told, told


@pytest.mark.processes
@pytest.mark.parametrize("shell", ["sh", "bash"])
@pytest.mark.slow
def test_the_end_of_a_child_does_not_make_a_file_seem_missing(shell):
    checks = "test -f train.py; " * 20
    script = f"trap true EXIT TERM; for i in $(seq 300); do true & {checks} done; wait"
    run(job := Started(submit()), shell, "-ec", script)
    assert not job.end()


@pytest.mark.processes
def test_a_native_call_that_a_timer_has_interrupted_is_named():
    code = """if True:
        import ctypes, signal
        access = ctypes.CDLL(None).access
        signal.signal(signal.SIGALRM, lambda *_: None)
        signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
        while access(b"train.py", 0) == 0:
            pass
        signal.setitimer(signal.ITIMER_REAL, 0)
        open("result", "w")
    """
    run(job := Started(submit()), *python(code))
    assert "A signal has interrupted a file access" in job.end()


@pytest.mark.processes
def test_the_filter_needs_no_root():
    with listen_for_writes(print, print) as address:
        if not address:
            pytest.skip("Only Linux reports the writes of other processes.")
    assert {b"read", b"written"} <= {*subprocess.check_output(python(WITHOUT_ROOT)).split()}


@pytest.mark.parametrize("user", ["0", "65534"])
def test_a_job_that_cannot_get_the_filter_keeps_sudo(user):
    with listen_for_writes(print, print) as address:
        if not address or os.getuid():
            pytest.skip("Only root on Linux can install a first listener as WSL2 does.")
    assert subprocess.check_output([*python(SECOND_LISTENER), user]).split() == [b"0"]


@pytest.mark.parametrize("is_same", [True, False])
def test_a_file_outside_the_project_is_named_unless_it_is_the_same(tmp_path, is_same):
    (path := tmp_path / "rows.csv").write_text("1")
    job = Started(submit(inputs=["."]))
    job.enter()
    job.report(read_outside=[str(path)], stamps={str(path): stamp_of(path) if is_same else "1 1"})
    assert ("rows.csv on laptop" in job.end()) != is_same


@pytest.mark.parametrize("at_home", ["1", "2"])
def test_a_small_file_with_the_same_size_and_date_is_compared_by_content(
    tmp_path, at_home, monkeypatch
):
    monkeypatch.setattr("coterie.cluster.workspaces.observer.CLOCK_ERROR_NS", -(10**9))
    job = Started(submit(inputs=["."]))
    job.enter()
    (state := tmp_path / "store/state").mkdir(parents=True)
    (path := tmp_path / "rows.csv").write_text("1")
    os.utime(path, ns=(0, 0))
    observer = Observer(state, job.remote.path, False)
    (state / "observed").write_text(f"{sitecustomize.READ}{path}\0")
    findings = observer.news()
    path.write_text(at_home)
    os.utime(path, ns=(0, 0))
    job.report(**dict(findings))
    assert findings.read_outside == [str(path)]
    assert ("rows.csv on laptop" in job.end()) == (at_home == "2")


def test_a_file_that_a_job_has_missed_and_then_created_in_a_shared_folder_is_not_lacking(tmp_path):
    job = Started(submit(inputs=["."]))
    job.enter()
    (state := tmp_path / "store/state").mkdir(parents=True)
    observer = Observer(state, job.remote.path, False)
    (path := tmp_path / "scratch").touch()
    (state / "observed").write_text(f"m{path}\0")
    job.report(**dict(observer.news()))
    assert not job.end()


@pytest.mark.processes
@pytest.mark.parametrize("is_edited", [True, False])
def test_code_that_was_not_frozen_is_named_if_it_has_changed(is_edited):
    write(Path(), {"../common/net.py": ""})
    job = Started(submit())
    if is_edited:
        os.utime("../common/net.py", ns=(job.plan.frozen_ns + 10**9,) * 2)
    code = "import sys; sys.path.append('../common'); import net, train"
    run(job, *python(code), has_filter=False, is_at_home=True)
    told = job.end()
    assert "net.py, it has used the version saved after" in told if is_edited else not told


@pytest.mark.slow
@pytest.mark.processes
def test_without_the_filter_native_code_is_observed_or_named(tmp_path):
    code = f"import PIL.Image, torch; torch.save(1, {str(tmp_path / 'model.pt')!r})"
    findings = run(job := Started(submit()), *python(code), has_filter=False)
    assert findings.left_outside == [str(tmp_path / "model.pt")]
    assert "which files PIL has used" in job.end()


@pytest.mark.parametrize(
    ("findings", "is_repeated"),
    [
        ({"absent_outside": [sys.executable]}, True),
        ({"missing_modules": ["numpy"]}, True),
        ({"missing_modules": ["mistyped"], "absent_outside": ["/mistyped"]}, False),
    ],
)
def test_a_failed_job_goes_home_only_if_that_has_what_it_missed(findings, is_repeated):
    job = Started(submit())
    job.enter()
    job.report(**findings)
    assert job.host.may_have_lacked(job.host.visitors["v"]) == is_repeated


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("name", ["TERM", "INT", "WINCH"])
def test_a_native_call_that_another_process_has_interrupted_is_named(name):
    code = f"""if True:
        import ctypes, signal, subprocess
        access = ctypes.CDLL(None).access
        signal.signal(signal.SIG{name}, lambda *_: None)
        sender = subprocess.Popen("while kill -{name} $PPID; do sleep 0.01; done", shell=True)
        while access(b"train.py", 0) == 0:
            pass
        sender.kill()
        sender.wait()
        open("result", "w")
    """
    run(job := Started(submit()), *python(code))
    assert "A signal has interrupted a file access" in job.end()


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT", "SIGHUP"])
def test_a_native_call_that_a_signal_from_outside_has_interrupted_is_named(tmp_path, name):
    code = f"""if True:
        import ctypes, os, signal
        access = ctypes.CDLL(None).access
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.signal(signal.{name}, lambda *_: None)
        os.symlink(str(os.getpid()), {str(tmp_path / "pid")!r})
        while access(b"train.py", 0) == 0:
            pass
        signal.signal(signal.{name}, signal.SIG_IGN)
        os.remove({str(tmp_path / "pid")!r})
    """
    send = f'while sleep 0.01; do kill -{name[3:]} "$(readlink pid)"; done'
    with subprocess.Popen(send, shell=True, cwd=tmp_path, stderr=subprocess.DEVNULL) as sender:
        try:
            run(job := Started(submit()), *python(code))
        finally:
            sender.kill()
    assert "A signal has interrupted a file access" in job.end()


@pytest.mark.processes
@pytest.mark.slow
def test_a_call_that_is_repeated_after_a_timer_or_whose_process_is_killed_gets_no_note():
    code = """if True:
        import os, signal, time
        for _ in range(20):
            if not (pid := os.fork()):
                while True:
                    os.access("train.py", 0)
            time.sleep(0.01)
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        import faulthandler
        faulthandler.register(signal.SIGPROF, open(os.devnull, "w"))  # It sets SA_RESTART.
        time.sleep(2)
        signal.setitimer(signal.ITIMER_PROF, 0.001, 0.001)
        assert all(os.access("train.py", 0) for _ in range(5000))
        signal.setitimer(signal.ITIMER_PROF, 0)
    """
    run(job := Started(submit()), *python(code))
    assert not job.end()


@pytest.mark.parametrize("name", [".myconfig", ".config/app/a", ".bashrc", ".cache/a", ".config"])
def test_a_hidden_file_in_the_home_folder_is_named_unless_each_machine_has_its_own(
    tmp_path, monkeypatch, name
):
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(tmp_path / "home"))
    write(tmp_path / "home", {name: "1"})
    job = Started(submit(inputs=["."]))
    job.enter()
    job.report(absent_outside=[f"~/{name}"])
    assert (f"~/{name} on laptop" in job.end()) == (name in (".myconfig", ".config/app/a"))


@pytest.mark.parametrize(("num_files", "is_shared"), [(101, False), (101, True), (100, False)])
def test_a_folder_with_more_reads_than_are_compared_is_named(
    tmp_path, monkeypatch, num_files, is_shared
):
    monkeypatch.setattr("coterie.cluster.workspaces.observer.CLOCK_ERROR_NS", -(10**9))
    write(data := tmp_path / "data", dict.fromkeys(map(str, range(num_files)), ""))
    job = Started(submit(inputs=["."]))
    job.enter()
    (state := tmp_path / "store/state").mkdir(parents=True)
    observer = Observer(state, job.remote.path, False)
    (state / "observed").write_text("".join(f"o{path}\0" for path in data.iterdir()))
    findings = observer.summary(())
    if not is_shared:
        shutil.copytree(data.rename(tmp_path / "other"), data)
    job.report(**dict(findings))
    told = job.end()
    assert (
        "too many files to be compared" in told if num_files > 100 and not is_shared else not told
    ), told


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(not hasattr(socket, "AF_UNIX"), reason="Windows has no such sockets.")
@pytest.mark.parametrize(
    ("name", "has_filter"), [("docker.sock", True), ("docker.sock", False), ("own.sock", True)]
)
def test_work_that_a_service_does_for_the_job_is_named(name, has_filter):
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as server:
        server.bind(path := f"{folder}/{name}")
        server.listen()
        code = f"import socket; socket.socket(socket.AF_UNIX).connect({path!r})"
        option = "-Sc" if has_filter else "-c"  # Without `site`, only the filter sees the call.
        run(job := Started(submit()), sys.executable, option, code, has_filter=has_filter)
    told = job.end()
    assert f"which files {path} has used" in told if name == "docker.sock" else not told, told


@pytest.mark.slow
@pytest.mark.parametrize("has_digests", [True, False])
@pytest.mark.parametrize("limit", ["MAX_CHECKED_FILES", "MAX_PREFIX_BYTES", "MAX_SEARCHED_BYTES"])
def test_a_list_of_checksums_beyond_a_limit_keeps_the_paths(monkeypatch, limit, has_digests):
    monkeypatch.setattr(stored_records, limit, 1000 if limit == "MAX_PREFIX_BYTES" else 0)
    job = Started(submit())
    line = f"{'a1' * 16}  a.wav\n" if has_digests else "loss 0.25\n"
    write(job.folder, {"list.txt": f"{job.folder}/a.wav", "sums": line * 1000})
    assert not job.end()
    assert (Path("list.txt").read_text() == f"{job.folder}/a.wav") == has_digests


def test_a_watched_function_stays_unbound_in_a_class():
    class Files:
        exists = sitecustomize._in_place_of(os.path.exists, lambda path: path)

    assert Files().exists("a") == "a"
