"""Runs a loop in one of the table's ways, and compares it with plain Python."""

import os
import re
import signal
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from coterie.planner import exact
from coterie.sync.parser import parse
from tests.laws import figures, probe, saved_files
from tests.laws.table import LOOPS, SCRIPT
from tests.support.desk import Desk
from tests.support.patience import Patience

USE_ALL = ("--set", "agents.use_all=true")
OPTIONS = {
    "one": ("--agents", 1),
    "three": ("--agents", 3, *USE_ALL),
    # At this pace and without a slow link, `auto` has no reason to take local steps.
    "paced": ("--agents", 3, *USE_ALL, "--strategy", "local-sgd(4)"),
    "resume": ("--agents", 2, *USE_ALL),
    "killed": ("--agents", 3, *USE_ALL),
}
FAULTS = ("resume", "killed")
# An exact run shows small errors even where `auto` would approximate.
CELLS = (*OPTIONS, "three-exact", "resume-exact", "killed-exact")
# These cells are not slow tests.
ON_EVERY_CHANGE = {"quickstart-one", "imagenet-one", "lightning_module-three-exact"}
PACED_BATCH_S = 0.1
FAULT_FRACTION = 0.55  # of the progress, which is within a later epoch of every loop
RUN = "train"
MAX_DIFFERENCES = 8


def parameters(has_library):
    """Return the cells of the loops with or without an optional library."""
    for loop in (loop for loop in LOOPS if bool(loop.library) == has_library):
        for cell in CELLS:
            name = f"{loop.name}-{cell}"
            mark = pytest.mark.smoke if name in ON_EVERY_CHANGE else pytest.mark.slow
            yield pytest.param(loop, cell, id=name, marks=mark)


class LoopDesk(Desk):
    """A loop's project. The run's folder and the probe's lie beside it."""

    @classmethod
    def create(cls, folder, loop, **settings):
        desk = cls(folder / "project")
        desk.folder.mkdir()
        desk.marks.mkdir()
        loop.write(desk.folder, f"probe.install({str(desk.marks)!r}, **{settings})")
        return desk

    @property
    def runs(self):
        return self.folder.with_name("runs")

    @property
    def marks(self):
        return self.folder.with_name("marks")

    def start_run(self, *options):
        # With --json, the screen goes to stderr, where it stays in order with the errors.
        return self.start("run", *options, "--json", "--runs", self.runs, SCRIPT)

    def of_kind(self, kind):
        has_log = (self.runs / RUN / "events.jsonl").exists()
        return [event for event in self.events(RUN) if event["kind"] == kind] if has_log else []

    def processes(self):
        # Agents name only the run's folder in their command lines.
        return Desk(self.folder.parent).processes()


@dataclass(frozen=True)
class Plain:
    """What a loop has done under plain Python."""

    project: Path
    lines: list[str]
    marks: dict[str, list[probe.Mark]]


def run_plain(loop, folder):
    desk = LoopDesk.create(folder, loop)
    try:
        done = desk.finish(desk.python(SCRIPT))
    finally:
        desk.clear()
    assert done.code == 0, done.err
    (marks,) = probe.read(desk.marks).values()
    return Plain(desk.folder, figures.lines_of(done.out), marks)


def _probe_settings(cell, plain):
    if cell == "paced":
        return {"unit_s": probe.unit_s(plain.marks, PACED_BATCH_S)}
    if cell not in FAULTS:
        return {"has_hooks": False}
    progress = probe.progress(plain.marks)
    counter = progress[0].counter
    fault_at = counter, int(FAULT_FRACTION * len(progress))
    return {"has_hooks": counter != "iterations", "fault_at": fault_at}


def _start_and_hold(desk, options):
    """Return the command once an agent has come to the point of the fault, and waits there."""
    (desk.marks / "hold").touch()
    command = desk.start_run(*options)
    patience = Patience(lambda: [command.pid, *(each.pid for each in desk.processes())])
    while not any(marks["held"] for marks in probe.read(desk.marks).values()):
        if command.poll() is not None:
            pytest.fail(f"The run ended before its fault.\n{_ending(desk.finish(command))}")
        assert not patience.is_over(), "No agent came to the point of the fault."
        time.sleep(0.05)
    return command


def _interrupt_and_resume(desk, options):
    command = _start_and_hold(desk, options)
    (desk.marks / "slow").touch()
    command.send_signal(signal.SIGINT)
    (desk.marks / "hold").unlink()
    stopped = desk.finish(command)
    assert stopped.code == 130, f"Ctrl-C gave the exit code {stopped.code}.\n{_ending(stopped)}"
    (desk.marks / "slow").unlink()
    return desk.finish(desk.start_run(*options, "--resume"))


def _kill_one(desk, options, kills_main):
    command = _start_and_hold(desk, options)
    agents = sorted({event["member"] for event in desk.of_kind("agent")})
    main = [agents[0], *(event["member"] for event in desk.of_kind("said"))][-1]
    others = [name for name in agents if name != main]
    os.kill(desk.agent(main if kills_main or not others else others[0], RUN).pid, signal.SIGKILL)
    (desk.marks / "hold").unlink()
    return desk.finish(command)


def _ending(done):
    return "The output ends with:\n" + "\n".join(done.err.splitlines()[-25:])


def _is_clear_refusal(desk, done):
    """Return whether the run has refused local steps by name, before it has saved anything."""
    errors = " ".join(event["text"] for event in desk.of_kind("error")) or done.out
    names_cause = re.search(r"local[ -]s(teps|gd)", errors, re.IGNORECASE)
    return names_cause and "Traceback" not in done.err and not saved_files.names(desk.folder)


def _wrong_results(desk, loop, cell, plain, is_exact):
    lines = figures.lines_of("\n".join(event["text"] for event in desk.of_kind("said")))
    plain_lines = plain.lines
    may_end_elsewhere = loop.stops_early and not is_exact
    if may_end_elsewhere:
        lines, plain_lines = (figures.first_epochs(each, 4) for each in (lines, plain_lines))
    # A loop that ends between two synchronisations of a named strategy restarts once.
    may_repeat = cell in FAULTS or (cell == "paced" and not loop.has_epochs)
    yield from figures.differences(lines, plain_lines, is_exact, may_repeat)
    yield from saved_files.differences(desk.folder, plain.project, is_exact)
    if cell in FAULTS:
        return
    yield from (f"The run warned: {event['text']}" for event in desk.of_kind("warning"))
    most = max(len(marks["iterations"]) for marks in probe.read(desk.marks).values())
    if most != len(plain.marks["iterations"]) and not may_end_elsewhere:
        yield f"The loop had {most} iterations instead of {len(plain.marks['iterations'])}."


def _missed_conditions(desk, loop, cell, trainers):
    """Yield the reasons for which the run has not tested what its cell is for."""
    if cell == "paced" and loop.is_ordinary and len(trainers) < 3:
        yield f"Only {sorted(trainers)} trained, although an ordinary loop must use all agents."
    if cell == "killed" and not any(event["state"] == "lost" for event in desk.of_kind("agent")):
        yield "The run has not lost an agent."
    if cell == "resume":
        # Ctrl-C is not a failure.
        yield from (f"The run warned: {event['text']}" for event in desk.of_kind("warning"))
        if not any(event.get("resumed_from") for event in desk.of_kind("run")):
            yield "The run has not resumed from a checkpoint."


def _judge(desk, loop, cell, plain, done, record):
    if done.code and cell == "paced" and not loop.is_ordinary and _is_clear_refusal(desk, done):
        record("refused local steps")
        return
    if done.code:
        pytest.fail(f"The run ended with the exit code {done.code}.\n{_ending(done)}", False)
    trainers = {name for event in desk.of_kind("committed") for name in event["leases"]}
    strategies = dict.fromkeys(event["strategy"] for event in desk.of_kind("block"))
    is_approximate = len(trainers) > 1 and not all(
        exact.is_exact(parse(each)) for each in strategies
    )
    is_exact = not is_approximate and not loop.is_random
    how = f"{len(trainers)} trained, {'exact' if is_exact else 'near'}, {'; '.join(strategies)}"
    record(how)
    problems = [
        *_missed_conditions(desk, loop, cell, trainers),
        *_wrong_results(desk, loop, cell, plain, is_exact),
    ]
    if problems:
        title = f"{len(problems)} problems ({how}) in {desk.folder}:"
        pytest.fail("\n".join([title, *problems[:MAX_DIFFERENCES], _ending(done)]), False)


def check(loop, name, plain, folder, record):
    """Run one cell. `record` receives how many agents have trained, and with which strategy."""
    cell = name.removesuffix("-exact")
    options = OPTIONS[cell] if name == cell else (*OPTIONS[cell], "--exact")
    desk = LoopDesk.create(folder, loop, **_probe_settings(cell, plain))
    try:
        if cell == "resume":
            if not loop.has_epochs:  # Otherwise, all its steps are issued before Ctrl-C.
                (desk.marks / "slow").touch()
            done = _interrupt_and_resume(desk, options)
        elif cell == "killed":
            # Every other loop loses the agent that prints and saves.
            done = _kill_one(desk, options, kills_main=LOOPS.index(loop) % 2 == 0)
        else:
            done = desk.finish(desk.start_run(*options))
        _judge(desk, loop, cell, plain, done, record)
    finally:
        desk.clear()
