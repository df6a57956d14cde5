"""A queued job gives the files of its direct run on any machine, and after a fault."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import ClassVar

import pytest
import yaml

from tests.support.desk import JOB, TASK
from tests.support.own_checkpoint import results_in, script_with
from tests.support.paused_pool import PausedPool, until
from tests.support.private_network import SOURCES, private_network

pytestmark = pytest.mark.processes

SECRET = "hunter2-0123456789"
TRAIN = """
import glob, os, sqlite3, subprocess, time
import garden

def main():
    os.makedirs("out")
    with open("history.csv", "a") as history:
        print("started", file=history)
    seen = [garden.WIDTH, open("conf/job.yaml").read(), os.environ.get("GARDEN_SEED")]
    seen += [open(path).read() for path in sorted(glob.glob("data/*"))]
    print("The token is", os.environ["GARDEN_TOKEN"], flush=True)
    with sqlite3.connect("out/scores.db") as scores:
        scores.execute("CREATE TABLE seen AS SELECT ?", [repr(seen)])
    while os.environ.get("COTERIE_TEST_HANGS"):
        time.sleep(0.1)
    os.mkdir("out/.hydra")
    subprocess.run(["cp", "conf/job.yaml", "train.py", "out/.hydra"], check=True)
    open("model.txt", "w").write(repr(seen))
    os.symlink("scores.db", "out/last.db")
    os.remove("stale.txt")

if __name__ == "__main__":
    main()
"""
PROJECT = {
    "train.py": TRAIN,
    "all.sh": "python -m train && ls data > out/listing.txt",
    "src/garden/__init__.py": "WIDTH = 3",
    "conf/job.yaml": "lr: 0.1",
    "data/一.txt": "1",
    "data/two.txt": "2",
    "history.csv": "earlier\n",
    "model.txt": "an earlier model",
    "stale.txt": "x",
}
COMMANDS = {"script": ["run", "train.py"], "shell": ["bash", "all.sh"]}
CONSENT = ["--input", ".", "--env", "GARDEN_SEED", "--secret", "GARDEN_TOKEN"]


def files_in(folder):
    paths = (each for each in folder.rglob("*") if not {"runs", "__pycache__"} & {*each.parts})
    return {
        str(p.relative_to(folder)): os.readlink(p) if p.is_symlink() else p.read_bytes()
        for p in paths
        if p.is_file()
    }


class Site(PausedPool):
    direct_files: ClassVar = {}  # All tests share the result of each direct command.

    def write(self, files):
        for name, text in files.items():
            (path := self.desk.folder / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def submit(self, kind, *options):
        """Queue the project, edit it, and return the files that it should have in the end."""
        self.write(PROJECT)
        self.desk.env = {"GARDEN_SEED": "7", "GARDEN_TOKEN": SECRET, "PYTHONPATH": f"{SOURCES}:src"}
        self.desk.env["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        if kind not in self.direct_files:
            direct = shutil.copytree(self.desk.folder, self.desk.disk / "direct")
            words = ["python" if each == "run" else each for each in COMMANDS[kind]]
            subprocess.run(words, cwd=direct, env=self.desk.env, check=True)
            self.direct_files[kind] = files_in(direct)
        self.desk.run("submit", "--name", "job", *options, *COMMANDS[kind])
        self.write(edits := {"conf/job.yaml": "lr: 0.2", "src/garden/__init__.py": "WIDTH = 400"})
        return self.direct_files[kind] | {name: text.encode() for name, text in edits.items()}

    def end(self, state="done"):
        until(lambda: not self.queue.active())
        assert self.queue.get(1).state == state, self.queue.get(1).reason
        return json.loads((self.queue.get(1).submission.run_path / "machines.json").read_text())


@pytest.fixture
def site(tmp_path):
    with private_network(tmp_path, "desk", "laptop") as hosts:
        yield Site(*hosts)


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("script", marks=pytest.mark.smoke),
        pytest.param("shell", marks=pytest.mark.slow),
    ],
)
def test_an_empty_machine_gives_the_direct_result_and_no_secret_is_stored(site, kind):
    expected = site.submit(kind, *CONSENT)
    site.join()
    assert [*site.end()] == ["laptop"]
    assert files_in(site.desk.folder) == expected
    assert not [*site.laptop.folder.iterdir()]
    assert "The token is ***" in site.desk.run("logs", "job")
    for folder, _, names in os.walk(site.desk.disk.parent):
        for path in (Path(folder, name) for name in names):
            with suppress(FileNotFoundError):  # The pool is still deleting the workspace.
                if path.is_file() and not path.is_symlink():
                    assert SECRET.encode() not in path.read_bytes(), path


@pytest.mark.slow
@pytest.mark.parametrize("kind", COMMANDS)
def test_without_consent_a_job_stays_at_home_and_the_queue_says_why(site, kind):
    expected = site.submit(kind)
    site.join()
    until(lambda: "It might read conf/job.yaml, data/" in site.queue.get(1).reason)
    site.desk.run("pause", "--end")
    assert [*site.end()] == ["desk"]
    assert files_in(site.desk.folder) == expected


@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        pytest.param("shell", "power", marks=pytest.mark.smoke),
        pytest.param("script", "pause", marks=pytest.mark.slow),
        pytest.param("shell", "pause", marks=pytest.mark.slow),
        pytest.param("script", "power", marks=pytest.mark.slow),
    ],
)
def test_a_job_that_loses_its_machine_starts_again_with_its_first_files(site, kind, fault):
    expected = site.submit(kind, *CONSENT)
    site.join(COTERIE_TEST_HANGS="1")
    until((site.desk.folder / "out/scores.db").exists)
    if fault == "pause":
        site.laptop.run("pause")
        site.desk.run("pause", "--end")
    else:
        site.laptop.power_off()
        site.laptop.env.clear()
        site.laptop.start("join", "--stay")
    site.end()
    assert files_in(site.desk.folder) == expected


@pytest.mark.slow
@pytest.mark.parametrize("first", ["laptop", "desk"])
def test_a_paused_script_with_its_own_checkpoint_continues_on_another_machine(site, first):
    slow = 'time.sleep(0.4 * (epoch >= 3 and me.name.startswith("FIRST")))'
    site.write({"train.py": script_with(after_step=slow.replace("FIRST", first))})
    plain = site.desk.disk / "plain"
    subprocess.run([sys.executable, site.desk.folder / "train.py", plain, "8"], check=True)
    site.desk.run("submit", "--name", "job", "--input", ".", "run", "train.py", "out", "8")
    if first == "laptop":
        site.join()
    else:
        site.desk.run("pause", "--end")
    until((site.desk.folder / "out/epoch-2.pt").exists)
    getattr(site, first).run("pause")
    if first == "laptop":
        site.desk.run("pause", "--end")
    else:
        site.join()
    assert {*site.end()} == {"laptop", "desk"}
    assert results_in(site.desk.folder / "out") == results_in(plain)
    assert len((site.desk.folder / "out/log.txt").read_text().splitlines()) == 8


@pytest.mark.slow
@pytest.mark.parametrize("program", ["run", "python"])
def test_cancel_ends_a_job_that_ignores_sigterm(site, program):
    lines = ["import os, signal, time", "signal.signal(signal.SIGTERM, signal.SIG_IGN)"]
    lines += ["open('pid', 'w').write(str(os.getpid()))", "while True: time.sleep(0.01)"]
    site.write({"stubborn.py": "\n".join(lines)})
    site.desk.run("submit", program, "stubborn.py")
    site.join()
    until((pid := site.desk.folder / "pid").exists)
    site.desk.run("cancel", "stubborn")
    site.end("cancelled")
    assert not Path("/proc", pid.read_text(), "exe").exists()


HALF_WRITTEN = """
import os, pickle, subprocess, sys, tempfile, torch
class Files:
    opens, save = pickle.loads(pickle.dumps([open, torch.save]))
Files.save(torch.ones(3), "whole.pt")
with tempfile.NamedTemporaryFile("w", dir=".", delete=False) as file:
    file.write(Files().opens("job.py").read())
os.rename(file.name, "whole.txt")
with open("log.txt", "a") as log, open("half.txt", "w") as half:
    for file in (log, half):
        print("begun", file=file, flush=True)
    if sys.argv[1] == "cancelled":
        subprocess.run("(echo begun; sleep 2; : > ready; sleep 900) > piped.txt", shell=True)
    raise ValueError
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "state"), [("python", "failed"), ("run", "failed"), ("python", "cancelled")]
)
def test_an_unfinished_job_leaves_only_its_whole_files_in_the_project(site, program, state):
    site.write({"job.py": HALF_WRITTEN})
    site.desk.run("submit", "--input", ".", program, "job.py", state)
    if program == "run":
        site.desk.run("pause", "--end")
    else:
        site.join()
    if state == "cancelled":
        until((site.desk.folder / "ready").exists)
        site.desk.run("cancel", "job")
    until(lambda: not site.queue.active())
    entry = site.queue.get(1)
    assert (entry.state, "half.txt" in entry.reason) == (state, True), entry.reason
    whole = {"job.py", "log.txt", "whole.pt", "whole.txt"}
    assert files_in(site.desk.folder).keys() - {"ready"} == whole
    assert (site.desk.folder / "runs/job.files/half.txt").read_text() == "begun\n"


@pytest.mark.slow
def test_a_command_fails_with_its_exit_code(site):
    site.desk.run("submit", "sh", "-c", "echo once >> log.txt; echo broken; exit 3")
    site.join()
    site.end("failed")
    assert site.queue.get(1).reason == "It has ended with code 3 on laptop. broken"
    assert (site.desk.folder / "log.txt").read_text() == "once\n"


@pytest.mark.slow
def test_a_task_that_looks_for_a_file_at_home_runs_there_and_is_served(site):
    probe = "\nimport os\nHAS_WEIGHTS = os.path.exists('weights.pt')\n"
    site.write({"shop.py": TASK + probe, "job.yaml": yaml.safe_dump(JOB), "weights.pt": "1"})
    site.desk.run("submit", "--max-devices", "1", "train", "job.yaml")
    site.desk.run("submit", "serve", "small")
    site.join()
    until(lambda: "It reads weights.pt" in site.queue.get(1).reason)
    assert site.queue.get(2).reason == "It waits until small has finished."
    site.desk.run("pause", "--end")
    log = site.desk.folder / "runs/serve-small/events.jsonl"
    until(lambda: log.exists() and '"ready"' in log.read_text())


PREPARE = """
import os, pickle
os.mkdir("features")
open(path := os.path.abspath("features/0.txt"), "w").write("1")
with open("m.pkl", "wb") as file:
    pickle.dump(path, file)
"""


def ended(site, name):
    until(lambda: not site.queue.active())
    return next((each.state, each.reason) for each in site.queue.entries() if each.name == name)


@pytest.mark.slow
@pytest.mark.parametrize("program", ["python", "run"])
def test_a_job_whose_paths_would_break_runs_again_at_home_before_the_next_one(site, program):
    code = (
        "import pickle\nopen('seen.txt', 'w').write(open(pickle.load(open('m.pkl', 'rb'))).read())"
    )
    site.write({"prepare.py": PREPARE, "later.py": code})
    site.desk.run("submit", "--input", ".", program, "prepare.py")
    site.desk.run("submit", "--input", ".", "--after", "prepare", "python", "later.py")
    site.join()
    until(lambda: "The absolute paths in m.pkl" in site.queue.get(1).reason)
    assert not (site.desk.folder / "features").exists()
    site.desk.run("pause", "--end")
    state, reason = ended(site, "prepare")
    assert (state, "It has run again" in reason) == ("done", True), reason
    assert (site.desk.folder / "seen.txt").read_text() == "1"


@pytest.mark.slow
def test_a_job_that_cannot_be_repaired_holds_up_the_next_one_until_it_is_accepted(site):
    site.write({"prepare.py": PREPARE})
    site.join()
    until(lambda: "laptop" in site.desk.run("queue"))
    site.desk.run("submit", "--input", ".", "--on", "laptop", "python", "prepare.py")
    site.desk.run(
        "submit", "--name=later", "--input=.", "--after=prepare", "cp", "features/0.txt", "a"
    )
    state, reason = ended(site, "prepare")
    assert (state, "coterie queue accept prepare" in reason) == ("failed", True), reason
    assert ended(site, "later") == ("failed", "prepare has failed.")
    assert not (site.desk.folder / "features").exists()
    site.desk.run("queue", "accept", "prepare")
    site.desk.run("wait", "prepare", "later")
    assert (site.desk.folder / "a").read_text() == "1"


@pytest.mark.slow
def test_a_script_that_misses_a_file_in_the_home_folder_does_not_finish_there(site):
    lines = ["import os, time", "has_stats = os.path.exists(os.path.expanduser('~/stats.txt'))"]
    lines += ["open('seen.txt', 'a').write(str(has_stats))", "while not has_stats: time.sleep(0.1)"]
    site.write({"train.py": "\n".join(lines)})
    (site.desk.home / "stats.txt").touch()
    site.desk.run("submit", "--input", ".", "run", "train.py")
    site.join()
    until(lambda: "looked for ~/stats.txt" in site.queue.get(1).reason)
    site.desk.run("pause", "--end")
    assert ended(site, "train") == ("done", "")
    assert (site.desk.folder / "seen.txt").read_text() == "True"


@pytest.mark.slow
def test_without_the_filter_a_program_leaves_home_only_with_declared_inputs(site):
    site.desk.run("submit", "--name=undeclared", "touch", "a")
    site.desk.run("submit", "--name=declared", "--input", ".", "touch", "b")
    site.join(COTERIE_OBSERVE_WRITES="off")
    until(lambda: site.queue.get(2).ended_s and "Declare them" in site.queue.get(1).reason)
    assert (site.queue.get(2).state, site.queue.get(2).reason) == ("done", "")
    assert not (site.desk.folder / "a").exists()


@pytest.mark.slow
@pytest.mark.parametrize("program", ["python", "run"])
def test_only_a_job_that_reads_an_earlier_log_or_a_variable_stays_at_home(site, program):
    site.write({"first.py": "open('first.log', 'w').write('1')"})
    site.write({"reader.py": "import glob\nopen('n.txt', 'w').write(str(glob.glob('f*.log')))"})
    site.write({"rate.py": "import os\nopen('rate.txt', 'w').write(str(os.getenv('RATE')))"})
    log = "first.log" if program == "python" else "other.log"
    site.write({"other.py": f"open('{log}', 'w').write('2')"})
    site.desk.run("submit", "python", "first.py")
    site.join()
    assert ended(site, "first") == ("done", "")
    site.desk.env["RATE"] = "3"
    site.desk.run("submit", "--remember", program, "other.py")
    assert ended(site, "other") == ("done", "")
    assert (site.desk.folder / log).read_text() == "2"
    for name in ("reader.py", "rate.py"):
        site.desk.run("submit", program, name)
    until(lambda: all("To send" in site.queue.get(job).reason for job in (3, 4)))
    site.desk.run("pause", "--end")
    assert [ended(site, name) for name in ("reader", "rate")] == [("done", "")] * 2
    written = [(site.desk.folder / name).read_text() for name in ("n.txt", "rate.txt")]
    assert written == ["['first.log']", "3"]


@pytest.mark.slow
@pytest.mark.parametrize("program", ["python", "run"])
@pytest.mark.parametrize("filtering", ["on", "off"])
def test_the_example_has_no_note_on_another_machine(site, program, filtering):
    site.write({"loop.py": (SOURCES.parent / "examples/04_own_loop.py").read_text(), "a.md": "1"})
    site.write({"runs/earlier/events.jsonl": '{"seq": 0, "time_s": 0}'})
    site.write({"runs/earlier/model.safetensors": ""})
    for host in (site.desk, site.laptop):
        host.env["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    site.desk.run("submit", "--input", "loop.py", program, "loop.py", "--epochs", "1")
    site.join(COTERIE_OBSERVE_WRITES=filtering)
    assert ended(site, "loop") == ("done", "")
    assert [*site.desk.folder.glob("runs/*/best.safetensors")]
