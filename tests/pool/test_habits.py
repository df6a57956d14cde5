"""Whatever a program's habits, a job gives the files of its direct run, or is not done.

All selected cells share one pool. `-k` selects rows or columns, and `-s` shows the table.
"""

import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

import psutil
import pytest

from tests.support.delivered_files import PROJECT, Disk, Outcome, judge
from tests.support.habits import HABITS
from tests.support.paused_pool import PausedPool, until
from tests.support.private_network import CODE, private_network

pytestmark = [pytest.mark.processes, pytest.mark.slow]

# A machine runs one job at a time, so a job at home overlaps with one on an empty machine.
COLUMNS = {
    "desk_alone": ["desk"],
    "away_alone": ["spare"],
    "desk_twice": ["desk", "laptop"],
    "away_twice": ["laptop", "spare"],
}
TAGS = ("alpha", "omega")
HEADER = """\
set -e
export TAG=$1 STUDY=$2
: "${HOME:?}" "${TMPDIR:?}"
if [ "$3" = together ]; then kill -STOP $$; fi
"""
SUBMIT = Path(__file__).parents[1] / "support/submit_studies.py"
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
RUNS = PurePosixPath(PROJECT, "runs")
# Each job is tied to its machine with --on, and another machine may not add code to the project.
ADDS_CODE = ("archives", "code_backup")
# If two of these overlap, one has missed what the other has written, so it may have to run again.
COLLIDES = (
    *("numbered_folder", "first_free_name", "shared_sqlite", "checkpoint_by_copy", "memory_map"),
    *("replaced_folder", "appended_logs", "rotated_log", "edited_in_place"),
)
# The second of two runs fails on the folders of the first, also without a pool.
RUNS_ONCE = ("checkpoint_by_rename",)
ORDERS = {"alpha-first": TAGS, "omega-first": TAGS[::-1]}
OWNERS = (*TAGS, *ORDERS)  # of the direct runs


@dataclass(frozen=True)
class Study:
    """One cell of the table: a project, and its one or two jobs."""

    habit: str
    column: str
    name: str
    top: Path

    @property
    def jobs(self):
        machines = COLUMNS[self.column]
        start = "together" if len(machines) > 1 else "alone"
        return [
            {"name": f"job-{tag}-{self.name[-3:]}", "machine": machine}
            | {"words": ["sh", "run.sh", tag, self.name, start]}
            for tag, machine in zip(TAGS, machines, strict=False)
        ]

    def disk(self, owner):
        root = self.top / owner
        return Disk(self.top, root, root / "work" / f"p{self.name[-3:]}", self.name)

    def write(self, owner):
        habit = HABITS[self.habit]
        for name, text in {"run.sh": HEADER + habit.script, **habit.files}.items():
            (path := self.disk(owner).project / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
        return self.disk(owner).read()

    def run_directly(self):
        for tag in TAGS[: len(self.jobs)]:
            self.write(tag)
            assert not self.run(tag, tag)
        for owner, tags in ORDERS.items() if len(self.jobs) > 1 else ():
            self.write(owner)
            for tag in tags:
                self.run(owner, tag)

    def run(self, owner, tag):
        disk = self.disk(owner)
        env = {"PATH": PATH, "HOME": f"{disk.root}/home", "TMPDIR": f"{disk.root}/tmp"}
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL}
        return subprocess.call(
            ["sh", "run.sh", tag, self.name], cwd=disk.project, env=env, **streams
        )

    def outcome(self, before, screens):
        ends = {tag: screens[job["name"]] for tag, job in zip(TAGS, self.jobs, strict=False)}
        texts = " ".join(" ".join(each["text"] for each in ends.values()).split())
        direct_runs = [self.disk(tag).read() for tag in ends if ends[tag]["is_done"]]
        assert before not in direct_runs, f"{self.habit} has done nothing."
        fails_directly = self.habit in RUNS_ONCE and len(ends) > 1
        sequences = [
            self.disk(owner).read() for owner in ORDERS if len(direct_runs) > 1 or fails_directly
        ]
        own = tuple(str(RUNS / job["name"]) for job in self.jobs)
        actual = {p: e for p, e in self.disk("desk").read().items() if not str(p).startswith(own)}
        for entries in (actual, *direct_runs, *sequences):
            entries.pop(RUNS, None)
        if differences := judge(before, direct_runs, sequences, actual):
            return Outcome("wrong", (*differences, texts))
        if len(direct_runs) < len(ends):
            is_explained = fails_directly or "coterie queue accept" in texts
            return Outcome("not done" if is_explained else "wrong", (texts,))
        return Outcome("repeated" if "It has run again" in texts else "same", (texts,))


def is_in_use(folder):
    folders = (each.info["cwd"] or "" for each in psutil.process_iter(["cwd"]))
    return any(Path(each).is_relative_to(folder) for each in folders)


def run_in_pool(studies, top):
    """Return what `wait` shows for each job."""
    plan = [{"project": str(each.disk("desk").project), "jobs": each.jobs} for each in studies]
    (top / "studies.json").write_text(json.dumps(plan))
    with private_network(top, "desk", "laptop", "spare") as hosts:
        for host in hosts:
            host.env = {"PATH": PATH, "TMPDIR": str(host.disk / "tmp"), "COLUMNS": "2000"}
            for owner in OWNERS:
                host.hide(top / owner)
        desk, laptop, spare = hosts
        site = PausedPool(desk, laptop)
        site.join()
        laptop.commands[-1].await_output("Paired")
        code = re.search(CODE, desk.run("queue"))[1]
        at = f"{desk.address}:7391"
        spare.start("join", code, "--at", at, "--stay", "--accept-code").await_output("Paired")
        desk.run("pause", "--end")
        until(lambda: {"desk", "laptop", "spare"} <= {*desk.run("queue").split()})
        typist = desk.python("-P", SUBMIT, top / "studies.json", top / "screens.json")
        assert typist.wait(timeout_s=None) == 0, typist.output
    return json.loads((top / "screens.json").read_text())


def print_table(outcomes):
    print(f"\n| program | {' | '.join(COLUMNS)} |\n|{'---|' * (len(COLUMNS) + 1)}")
    for habit in dict.fromkeys(habit for habit, _ in outcomes):
        cells = [outcomes.get((habit, column), Outcome("")).verdict for column in COLUMNS]
        print(f"| {habit} | {' | '.join(cells)} |")


@pytest.fixture(scope="module")
def outcomes(request, tmp_path_factory):
    top = tmp_path_factory.mktemp("habits").resolve()
    items = [item for item in request.session.items if item.path == request.path]
    cells = [(item.callspec.params["habit"], item.callspec.params["column"]) for item in items]
    studies = [Study(*cell, f"study{number:03}", top) for number, cell in enumerate(cells)]
    for owner in ("desk", "laptop", "spare", *OWNERS):
        for name in ("home", "tmp"):
            (top / owner / name).mkdir(parents=True)
    befores = {study: study.write("desk") for study in studies}
    for study in studies:
        study.run_directly()
    until(lambda: not any(is_in_use(top / each) for each in OWNERS))  # Daemons outlive parents.
    screens = run_in_pool(studies, top)
    found = {(each.habit, each.column): each.outcome(befores[each], screens) for each in studies}
    print_table(found)
    return found


@pytest.mark.parametrize("column", COLUMNS)
@pytest.mark.parametrize("habit", HABITS)
def test_a_job_gives_the_direct_files_or_is_not_done(outcomes, habit, column):
    expected = {"same"}
    is_twice = column.endswith("twice")
    if (habit in ADDS_CODE and column != "desk_alone") or (habit in RUNS_ONCE and is_twice):
        expected = {"not done"}
    elif habit in COLLIDES and is_twice:
        expected.add("repeated")
    outcome = outcomes[habit, column]
    if outcome.verdict not in expected:
        pytest.fail("\n".join([outcome.verdict, *outcome.causes]), pytrace=False)
