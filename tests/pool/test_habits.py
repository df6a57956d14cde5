"""Whatever a program's habits, a job gives the files of its direct run or names the differences.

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
            disk = self.disk(tag)
            env = {"PATH": PATH, "HOME": f"{disk.root}/home", "TMPDIR": f"{disk.root}/tmp"}
            subprocess.run(
                ["sh", "run.sh", tag, self.name],
                cwd=disk.project,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                check=True,
            )

    def outcome(self, before, screens):
        names = [job["name"] for job in self.jobs]
        if errors := [screens[name]["error"] for name in names if screens[name]["error"]]:
            return Outcome("wrong", tuple(f"A job is not done: {each.strip()}" for each in errors))
        direct_runs = [self.disk(tag).read() for tag in TAGS[: len(names)]]
        assert before not in direct_runs, f"{self.habit} has done nothing."
        actual = self.disk("desk").read()
        own = tuple(str(RUNS / name) for name in names)
        copies = {path: actual.pop(path) for path in [*actual] if str(path).startswith(own)}
        for machine in ("laptop", "spare"):
            copies |= {machine / p: each for p, each in self.disk(machine).read_outside().items()}
        for entries in (actual, *direct_runs):
            entries.pop(RUNS, None)
        notes = {
            screen: " ".join(note_in(screens[name][screen], name) for name in names).strip()
            for screen in ("queue", "wait")
        }
        outcome = judge(before, direct_runs, actual, copies, notes)
        if outcome.causes:
            return Outcome("wrong", (*outcome.causes, f"The notes are {notes}."))
        return outcome


def note_in(screen, name):
    """Return the indented lines below the row of a job."""
    row = re.search(rf"^\d+ +{name} .*\n((?: +\S.*\n)*)", screen, re.MULTILINE)
    assert row, f"{name} has no row in:\n{screen}"
    return " ".join(row[1].split())


def is_in_use(folder):
    folders = (each.info["cwd"] or "" for each in psutil.process_iter(["cwd"]))
    return any(Path(each).is_relative_to(folder) for each in folders)


def run_in_pool(studies, top):
    """Return what `queue` and `wait` show for each job."""
    plan = [{"project": str(each.disk("desk").project), "jobs": each.jobs} for each in studies]
    (top / "studies.json").write_text(json.dumps(plan))
    with private_network(top, "desk", "laptop", "spare") as hosts:
        for host in hosts:
            host.env = {"PATH": PATH, "TMPDIR": str(host.disk / "tmp"), "COLUMNS": "2000"}
            for tag in TAGS:
                host.hide(top / tag)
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
    for owner in ("desk", "laptop", "spare", *TAGS):
        for name in ("home", "tmp"):
            (top / owner / name).mkdir(parents=True)
    befores = {study: study.write("desk") for study in studies}
    for study in studies:
        study.run_directly()
    until(lambda: not any(is_in_use(top / tag) for tag in TAGS))  # Daemons outlive their parents.
    screens = run_in_pool(studies, top)
    found = {(each.habit, each.column): each.outcome(befores[each], screens) for each in studies}
    print_table(found)
    return found


@pytest.mark.parametrize("column", COLUMNS)
@pytest.mark.parametrize("habit", HABITS)
def test_a_job_gives_the_direct_files_or_names_each_difference(outcomes, habit, column):
    outcome = outcomes[habit, column]
    if outcome.verdict == "wrong":
        pytest.fail("\n".join(outcome.causes), pytrace=False)
