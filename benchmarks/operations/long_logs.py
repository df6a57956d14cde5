"""Compare the event logs of an hour and of a week: their size, and the CPU time of their readers.

A real run of two agents at three steps a second gives the events and their rates. They are then
repeated through `EventLog` with a virtual clock, with 782 steps in an epoch. The week's log is
taken just before a compaction, when it is largest.

To be quick, all but the last three hours report only every 32nd step, which is finer than what
compaction leaves of them. `--stride 1` writes all ten million events.
"""

from __future__ import annotations

import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from typing import Any

from benchmarks.common.report import Results, make_parser, print_table, progress
from coterie.config.job import load_job
from coterie.launch.processes.coordinator_process import UNREPLAYED_KINDS, create_coordinator
from coterie.rounds.coordinator.group.schedule import LEDGER_INTERVAL_S
from coterie.rounds.coordinator.state.sample_ledger import SampleLedger
from coterie.runs.log.audit import UNAUDITED_KINDS, audit
from coterie.runs.log.event_log import EventLog, StoredEvents, count_events, follow, read

LOG = "events.jsonl"
BATCH, EPOCH_STEPS, STEPS_PER_S, REAL_STEPS = 64, 782, 3, 120
HOUR_STEPS = 3600 * STEPS_PER_S
TASK = """
import time, torch
def model(): return torch.nn.Linear(8, 3)
def data(n): return torch.utils.data.TensorDataset(torch.randn(n, 8), torch.arange(n) % 3)
def loss(outputs, targets):
    time.sleep(0.33)
    return torch.nn.functional.cross_entropy(outputs, targets)
"""
JOB = f"""
name: real
task:
  model: slow:model
  loss: slow:loss
  train: {{call: "slow:data", with: {{n: {BATCH * EPOCH_STEPS}}}}}
  test: {{call: "slow:data", with: {{n: 8}}}}
optimizer: {{call: "torch.optim:SGD", with: {{lr: 0.01}}}}
batch: {BATCH}
strategy: all-reduce
agents: 2
checkpoint_every_s: 20
until: {{steps: {REAL_STEPS}}}
"""


class Repeater:
    """Writes the events of a real run again and again, with advancing counters."""

    def __init__(self, real: list[dict[str, Any]], path: Path) -> None:
        self.step, self._due = 0, Counter[str]()
        self.log = EventLog(path, lambda: real[0]["time_s"] + self.step / STEPS_PER_S)
        by_kind = defaultdict(list)
        for event in real:
            fields = {k: v for k, v in event.items() if k not in ("seq", "time_s", "kind")}
            if event["kind"] != "block" and "block" not in by_kind:
                self.log.write(event["kind"], **fields)
            by_kind[event["kind"]].append(fields)
        self._templates = {kind: cycle(each) for kind, each in by_kind.items()}
        self._per_step = {kind: len(each) / REAL_STEPS for kind, each in by_kind.items()}
        self._per_step["books"] = 1 / (LEDGER_INTERVAL_S * STEPS_PER_S)

    def advance(self, stride: int = 1) -> None:
        """Write one block of at most `stride` steps."""
        epoch, done = divmod(self.step, EPOCH_STEPS)
        num = min(stride, EPOCH_STEPS - done)
        start, middle, stop = (BATCH * (2 * done + n * num) // 2 for n in range(3))
        if self._count("books", num):
            free = {epoch: ((start, BATCH * EPOCH_STEPS),)}
            counts = (self.step, self.step + 1, self.step, BATCH * self.step)
            ledger = SampleLedger(BATCH * EPOCH_STEPS, *counts, free, num_epochs=epoch)
            self.log.write("books", **ledger.to_event())
        block = {"first_round": self.step + 1, "data_epoch": epoch}
        self._write("block", **block, spans=[[start, stop]])
        step = self.step = self.step + num
        leases = {"agent-0": [[start, middle]], "agent-1": [[middle, stop]]}
        self._write("committed", **block, last_round=step, leases=leases)
        at = {"round": step, "steps": step, "epochs": step / EPOCH_STEPS}
        for _ in range(self._count("work", 1)):
            self._write("work", last_round=step)
        for _ in range(self._count("pace", 1)):
            self._write("pace")
        for _ in range(self._count("progress", 1)):
            self._write("progress", **at, data_epoch=epoch, elapsed_s=step / STEPS_PER_S)
        for _ in range(self._count("checkpoint", num)):
            self._write("checkpoint", step=step, round=step)
        if step % EPOCH_STEPS == 0:
            self.log.write("epoch", data_epoch=epoch, loss=1 / (epoch + 3), steps=step)
            self._write("scores", **at)

    def _count(self, kind: str, num_steps: int) -> int:
        count, self._due[kind] = divmod(self._due[kind] + num_steps * self._per_step[kind], 1)
        return int(count)

    def _write(self, kind: str, **fields: Any) -> None:
        self.log.write(kind, **next(self._templates[kind]) | fields)


def write_runs(real: Path, days: float, stride: int) -> dict[str, Path]:
    """Return copies of a real run with a short and a long log."""
    hour, week, growing = real.with_name("hour"), real.with_name("week"), real.with_name("log")
    for folder in (hour, week):
        shutil.copytree(real, folder, ignore=shutil.ignore_patterns(LOG))
    repeater = Repeater(read(real / LOG), growing)
    with repeater.log:
        while repeater.step < HOUR_STEPS:
            repeater.advance()
        shutil.copyfile(growing, hour / LOG)
        while (num_left := 24 * days * HOUR_STEPS - repeater.step) > 0:
            repeater.advance(stride if num_left > 3 * HOUR_STEPS else 1)
            repeater.log.await_compaction()  # A real run is far slower than its compaction.
        os.link(growing, week / LOG)
        while growing.samefile(week / LOG):
            repeater.advance()
            repeater.log.await_compaction()
    found = audit(StoredEvents(week / LOG))
    assert found.is_exact
    assert len(found.epochs) >= 24 * days * HOUR_STEPS // EPOCH_STEPS
    return {"hour": hour, "week": week}


def command(project: Path, *arguments: object) -> None:
    line = [sys.executable, "-m", "coterie.cli", *map(str, arguments)]
    subprocess.run(line, cwd=project, check=True, stdout=subprocess.DEVNULL)


def resume(folder: Path) -> None:
    """Resume a copy of the run for three steps."""
    copy = shutil.copytree(folder, folder.with_name("resumed"))
    limit = f"until.steps={REAL_STEPS + 3}"
    command(folder.parents[1], "train", "job.yaml", "--resume-from", copy, "--set", limit)
    shutil.rmtree(copy)


def read_for_resume(folder: Path) -> None:
    """Read the log as the command, the coordinator and the final audit of a resumed run do."""
    list(follow(folder / LOG, lambda: True, first_seq=count_events(folder / LOG)))
    EventLog(folder / LOG).close()
    audit(StoredEvents(folder / LOG, UNAUDITED_KINDS))


def restart_coordinator(folder: Path) -> None:
    events = StoredEvents(folder / LOG, UNREPLAYED_KINDS)
    coordinator = create_coordinator(load_job(folder / "job.yaml"), folder, None, events)
    assert coordinator.run.progress.ledger.num_steps >= HOUR_STEPS


OPERATIONS: dict[str, Callable[[Path], None]] = {
    "top": lambda folder: command(folder, "top", folder, "--once"),
    "explain": lambda folder: command(folder, "explain", folder),
    "logs": lambda folder: command(folder, "logs", folder),
    "--resume": resume,
    "--resume, only its reading": read_for_resume,
    "restarted coordinator, only its replay": restart_coordinator,
}


def cpu_s() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def measure(name: str, folders: dict[str, Path]) -> dict[str, Any]:
    spent_s = {}
    for length, folder in folders.items():
        began_s = cpu_s()
        OPERATIONS[name](folder)
        spent_s[f"{length}, CPU s"] = cpu_s() - began_s
    hour_s, week_s = spent_s.values()
    return {"operation": name, **spent_s, "week ÷ hour": week_s / hour_s}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--days", type=float, default=7)
    parser.add_argument("--stride", type=int, default=32)
    parser.add_argument("--turns", type=int, default=3)
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        with tempfile.TemporaryDirectory() as name:
            project = Path(name)
            (project / "slow.py").write_text(TASK)
            (project / "job.yaml").write_text(JOB)
            command(project, "train", "job.yaml")
            progress("Writing the logs.")
            folders = write_runs(project / "runs" / "real", args.days, args.stride)
            sizes = {f"{k}, MB": (each / LOG).stat().st_size / 1e6 for k, each in folders.items()}
            results.add([{"days": args.days, "stride": args.stride, **sizes}])
            progress("Measuring.")
            results.add(measure(name, folders) for _ in range(args.turns) for name in OPERATIONS)
    print_table("Size", (row for row in results.measured if "days" in row), "days stride")
    print_table("Readers", (row for row in results.measured if "operation" in row), "operation")


if __name__ == "__main__":
    main()
