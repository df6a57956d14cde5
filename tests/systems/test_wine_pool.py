"""A pool works between Windows and Linux, whichever of them runs it. Run `nox -s wine`."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.manual import EXAMPLES, ROOT, blocks
from tests.support.private_network import CODE, private_network
from tests.support.readme_steps import write_language_model
from tests.support.started_job import read, write
from tests.support.tutorial_reader import finish
from tests.systems.wine_host import WineHost

pytestmark = [pytest.mark.processes, pytest.mark.slow]

REPORT = """
import json, os, pathlib, sys

rows = [pathlib.Path(name).read_text("utf-8") for name in ("scans.txt", "数据/rows.csv")]
pathlib.Path("out").mkdir()
found = {"rows": rows, "system": sys.platform, "path": os.path.abspath("out")}
pathlib.Path("out/report.json").write_text(json.dumps(found))
print((os.getcwd() + "/step-%d") % 1)
pathlib.Path("out/final.txt").write_text("weights")
os.chmod("out/final.txt", 0o444)
os.link("out/report.json", "out/linked.json")
with open("log.txt", "a") as log:
    log.write("second")
os.remove("old.txt")
"""
PROJECT = {
    "report.py": REPORT,
    "scans.txt": "scans",
    "数据/rows.csv": "你好",
    "log.txt": "first ",
    "old.txt": "old",
    ".env": "PASSWORD=correct-horse",
}
TREE = """
import pathlib, subprocess, sys, time

if sys.argv[1] == "start":
    silent = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    subprocess.Popen([sys.executable, __file__, sys.argv[2]], **silent)
else:
    pathlib.Path(f"began-{sys.argv[1]}.txt").touch()
    time.sleep(float(sys.argv[1]))
    pathlib.Path(f"slept-{sys.argv[1]}.txt").touch()
"""


@pytest.fixture
def hosts(other_python, tmp_path):
    """A host with Windows and one with Linux."""
    with private_network(tmp_path, "windows", "linux") as (windows, linux):
        linux.env["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        yield WineHost.replacing(windows, Path(other_python[0]).parent), linux


def start_pool(owner, other=None):
    pool = owner.start("pool")
    code = pool.await_output(CODE)[1]
    if other:
        at = f"{owner.address}:7391"
        other.start(
            "join", code, "--at", at, "--stay", "--accept-code", "--name=other"
        ).await_output("Paired")
    return pool


def jobs_of(host):
    state = json.loads(host.run("queue", "--all", "--json").splitlines()[-1])
    return {job["name"]: job for job in state["jobs"]}


def check_report(owner, system):
    files = read(owner.folder)
    report = json.loads(files["out/report.json"])
    assert (report["rows"], report["system"]) == (["scans", "你好"], system)
    assert (files["log.txt"], files["out/final.txt"]) == ("first second", "weights")
    assert "old.txt" not in files
    assert (owner.folder / "out/linked.json").samefile(owner.folder / "out/report.json")
    return report


def test_a_command_on_windows_gives_its_direct_result_and_leaves_no_copies(hosts):
    windows, _ = hosts
    write(windows.folder, PROJECT)
    start_pool(windows)
    windows.run("submit", "python", "report.py")
    windows.run("wait")
    assert check_report(windows, "win32")["path"] == r"D:\work\out"
    assert not jobs_of(windows)["report"]["reason"]
    left = [*(windows.folder / "runs").rglob("*"), *windows.home.rglob("*")]
    assert not {"scans.txt", ".env", "final.txt"} & {
        each.name for each in left if ".files" not in str(each)
    }


@pytest.mark.parametrize("system", ["linux", "win32"])
def test_a_command_runs_on_the_other_system(hosts, system):
    owner, other = hosts if system == "linux" else reversed(hosts)
    write(owner.folder, PROJECT)
    start_pool(owner, other)
    inputs = [f"--input={name}" for name in ("scans.txt", "数据", "log.txt", "old.txt")]
    owner.run("submit", "--on=other", *inputs, "python", "report.py")
    assert "report.json lead to a folder on other" in owner.run("wait", exit_code=1)
    owner.run("queue", "accept", "report")
    check_report(owner, system)


def test_a_job_on_windows_is_its_whole_tree_of_processes(hosts):
    windows, _ = hosts
    write(windows.folder, {"tree.py": TREE})
    start_pool(windows)
    windows.run("submit", "--name=short", "python", "tree.py", "start", 5)
    windows.run("wait")
    assert (windows.folder / "slept-5.txt").exists()
    windows.run("submit", "--name=long", "--time-limit=60s", "python", "tree.py", "start", 900)
    assert "reached its time limit" in windows.run("wait", exit_code=1)
    assert (windows.folder / "began-900.txt").exists()
    assert not [each for each in windows.processes() if "900" in each.cmdline()]


def accuracies_in(text):
    return [float(each) for each in re.findall(r"epoch \d: accuracy ([\d.]+)", text)]


@pytest.mark.parametrize("pool_system", ["windows", "linux"])
def test_the_pool_of_the_readme_gives_the_results_of_linux(hosts, pool_system):
    windows, linux = hosts
    owner, other = (windows, linux) if pool_system == "windows" else (linux, windows)
    write_language_model(owner.folder)
    (owner.folder / "chats.jsonl").unlink()
    for name in ("chats", "digits", "own_loop"):
        owner.run("examples", name)
    finish(owner.python("examples/23_chats.py"))
    start_pool(owner, other)
    for line in "".join(blocks(ROOT / "README.md", "sh")).splitlines():
        if line.startswith("coterie submit"):
            line = line.replace("HuggingFaceTB/SmolLM2-135M-Instruct", "model")
            # The owner could finish all these short jobs before the other machine is ready.
            line = line.replace("submit --sweep", "submit --on other --sweep")
            owner.run(*shlex.split(line, comments=True)[1:])
            if "--sweep" in line:  # The server would take the machine that these trials need.
                for name in (f"digits-sweep-{number}" for number in (1, 2, 3)):
                    owner.run("wait", name)
    assert re.search(r"support +high", owner.run("queue"))
    *finite, _server = sorted(job["id"] for job in jobs_of(owner).values())
    for job in finite:
        owner.run("wait", job)
    machines = [json.loads(each.read_text()) for each in owner.folder.glob("runs/*/machines.json")]
    assert any("other" in each for each in machines)

    other.run("pause", "--for", "2h")
    body = {"messages": [{"role": "user", "content": "7"}], "max_tokens": 2}
    patiently = "-sS --fail --noproxy '*' --retry 300 --retry-delay 1 --retry-connrefused"
    url = "http://127.0.0.1:8080/v1/chat/completions"
    assert "finish_reason" in owner.shell(f"curl {url} --json '{json.dumps(body)}' {patiently}")

    shutil.copytree(EXAMPLES, linux.folder / "direct")
    expected = accuracies_in(finish(linux.python("direct/04_own_loop.py")))
    queued = accuracies_in((owner.folder / "runs/04_own_loop/agent-0.log").read_text())
    assert queued == pytest.approx(expected, abs=0.02)
    best = json.loads(owner.run("trials", "--json").splitlines()[-1])["trials"][0]
    direct = linux.run("train", "direct/01_digits/job.yaml", "--epochs=5", "--agents=1", "--json")
    accuracy = json.loads(direct.splitlines()[-1])["metrics"]["accuracy"]
    assert best["score"] == pytest.approx(accuracy, abs=0.02)
