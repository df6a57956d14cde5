"""Kills the agents and the coordinator of runs on this machine, and measures their recovery."""

from __future__ import annotations

import math
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from benchmarks.common.report import progress
from benchmarks.faults.analysis import longest_gap_s, recount, typical_s
from benchmarks.faults.fault_runs import BACK_S, NUM_AGENTS, START_S, Running, doing, job, running
from coterie.runs.log.audit import audit

NAMES = tuple(f"agent-{number}" for number in range(NUM_AGENTS))
STARTS = 3  # an agent's limit of restarts
FAR = 1_000_000  # a step limit that is never reached
STEADY_ROUNDS = 20  # rounds between two faults
READ = "0"  # the number of the system call on x86-64
WARM_S = 120.0

Found = Iterator[dict[str, Any]]


def kills(folder: Path, seed: int, num: int, steps: int) -> Found:
    """Run a job with `num` kills spread over its steps."""
    arm = "kills" if num else "free"
    agents = {"local": NUM_AGENTS, "spares": 0}
    wanted = job(arm, seed, until={"steps": steps}, agents=agents)
    rng, killed = random.Random(seed), Counter[str]()
    with running(wanted, folder / f"{arm}-{seed}") as run:
        began = run.find(lambda e: e["kind"] == "decision", START_S)
        if began is None:
            progress(f"The run did not start:\n{run.words()}")
            yield {"part": "run", "arm": arm, "seed": seed, "code": None, "words": run.words()}
            return
        for number in range(num):
            at = (number + rng.uniform(0.5, 1.0)) / (num + 1) * steps
            if not run.await_round(int(at)):
                break
            await_whole(run)
            time.sleep(rng.uniform(0.0, 0.3))
            if run.command.poll() is not None:
                break
            victim = choose(run, killed, rng)
            killed[victim] += 1
            outcome = kill(run, victim)
            progress(f"{arm} {seed}: {told(outcome)}")
            yield {"part": "kills", "seed": seed, **outcome}
        yield {"part": "run", "arm": arm, "seed": seed, "asked": num, **ending(run, steps)}


def choose(run: Running, killed: Counter[str], rng: random.Random) -> str:
    """Choose an active agent that has restarts left."""
    here = [name for name in members(run) if killed[name] < STARTS]
    return rng.choice(here or [name for name in NAMES if killed[name] < STARTS])


def members(run: Running) -> list[str]:
    return list(run.of("term")[-1]["members"])


def await_whole(run: Running) -> bool:
    """Wait until every agent is training, or is idle by plan."""
    return run.find(lambda e: is_whole(run), BACK_S) is not None


def is_whole(run: Running) -> bool:
    states = {e["member"]: e["state"] for e in run.of("agent") if e["member"] in NAMES}
    away = ("lost", "suspected", "returned", "joined")
    return all(state not in away or name in members(run) for name, state in states.items())


def kill(run: Running, victim: str) -> dict[str, Any]:
    survivors = [name for name in members(run) if name != victim]
    was = {name: doing(run.pid(name)) for name in (victim, *survivors)}
    is_member, warm = victim in members(run), has_warm_spare(run)
    fault_s = time.time()
    os.kill(run.pid(victim), signal.SIGKILL)
    rejoined = run.state(victim, "rejoined", fault_s, BACK_S)
    first = rejoined and run.commit_of(victim, rejoined["time_s"], BACK_S)
    lost = run.state(victim, "lost", fault_s, 0.0)
    # Skip reports of rounds from before the kill.
    later_s = (lost["time_s"] if lost else fault_s) + 0.3
    went_on = [run.commit_of(name, later_s, BACK_S) is not None for name in survivors]
    survived = all(went_on) and bool(went_on)
    return {
        "victim": victim,
        "victim_was": was[victim],
        "others_were": [was[name] for name in survivors],
        "was_member": is_member,
        "warm_spare": warm,
        "survived": survived,
        "was_over": run.command.poll() is not None,  # the run ended before the replacement trained
        "words": "" if survived else run.words(),
        "noticed_s": lost["time_s"] - fault_s if lost else None,
        "rejoined_s": rejoined["time_s"] - fault_s if rejoined else None,
        "back_s": first["time_s"] - fault_s if first else None,
        **stand_stills(run, survivors, fault_s, rejoined["time_s"] if rejoined else None),
    }


def stand_stills(
    run: Running, survivors: list[str], fault_s: float, rejoined_s: float | None
) -> dict[str, Any]:
    """Measure how long the survivors paused at the kill and when the replacement joined.

    `pauses_s` is what the agents measured themselves. `gaps_s` is a cross-check from the arrival
    times
    of their reports, which are about a quarter of a second apart.
    """
    end_s = rejoined_s or fault_s + BACK_S
    paused: dict[str, float] = {}
    for event in run.of("pause"):
        if fault_s < event["time_s"] < end_s:
            paused.setdefault(event["member"], event["seconds"])
    gaps, rejoin_gaps = [], []
    for name in survivors:
        times = run.work_times(name)
        usual_s = typical_s([time_s for time_s in times if time_s < fault_s][-50:])
        after_s = min((t for t in times if t > fault_s), default=fault_s)
        begin_s = max((t for t in times if t <= fault_s), default=fault_s)
        gap_s = longest_gap_s(times, begin_s, min(end_s, max(after_s, fault_s + 3.0)))
        gaps += [gap_s - usual_s] if gap_s is not None else []
        gap_s = rejoined_s and longest_gap_s(times, rejoined_s - 1.5, rejoined_s + 1.5)
        rejoin_gaps += [max(0.0, gap_s - usual_s)] if gap_s else []
    return {
        "pauses_s": [paused[name] for name in survivors if name in paused],
        "untold": sum(name not in paused for name in survivors),
        "gaps_s": gaps,
        "rejoin_gaps_s": rejoin_gaps,
    }


def has_warm_spare(run: Running) -> bool:
    """Return whether a spare has built the task and is blocked on reading its name."""
    for process in psutil.process_iter():
        with suppress(psutil.NoSuchProcess, OSError):
            words = process.cmdline()
            if "stand-by" in words and str(run.folder / "own.key") in words:
                call = Path(f"/proc/{process.pid}/syscall").read_text().split()
                if call[:2] == [READ, "0x0"]:
                    return True
    return False


def ending(run: Running, steps: int) -> dict[str, Any]:
    """Wait for a run to finish, and audit it."""
    code = run.finish(timeout_s=max(120.0, steps * 0.5))
    events = list(run.events)
    books = audit(events)
    scores = [e["metrics"] for e in run.of("scores")]
    began, committed = run.of("decision")[0]["time_s"], run.of("committed")
    seconds = committed[-1]["time_s"] - began if committed else None
    return {
        "code": code,
        "words": "" if code == 0 else run.words(),
        "lost": books.num_lost,
        "repeated": books.num_repeated,
        "recount": recount(events),
        "steps": steps,
        "disagreements": len(run.of("disagreement")),
        "suspected": sum(e["state"] == "suspected" for e in run.of("agent")),
        "test_loss": scores[-1]["test_loss"] if scores else None,
        "likelihood": scores[-1]["likelihood"] if scores else None,
        "seconds": seconds,
        "step_s": seconds / steps if seconds else None,
    }


def told(outcome: dict[str, Any]) -> str:
    if not outcome["survived"]:
        return f"not survived: {outcome}"
    pauses = ", ".join(f"{pause:.2f}" for pause in outcome["pauses_s"])
    return (
        f"{outcome.get('victim', 'coordinator')} ({outcome.get('victim_was', '')}) "
        f"pauses {pauses} s, back after {outcome['back_s'] or math.nan:.2f} s"
    )


# -- spares --------------------------------------------------------------------------------------


def spare(folder: Path, seed: int, num: int, spares: int) -> Found:
    """Kill agents with a warm spare ready each time, or without any spare."""
    agents = {"local": NUM_AGENTS, "spares": spares}
    wanted = job("spare", seed, until={"steps": FAR}, agents=agents)
    rng, killed = random.Random(seed), Counter[str]()
    with running(wanted, folder / f"spare-{spares}-{seed}") as run:
        if run.find(lambda e: e["kind"] == "decision", START_S) is None:
            yield {"part": "spare", "spares": spares, "survived": False, "words": run.words()}
            return
        for _ in range(num):
            if not (await_more(run) and await_whole(run)):
                break
            if spares and not await_warm(run):
                progress("no spare became warm")
            victim = choose(run, killed, rng)
            killed[victim] += 1
            outcome = kill(run, victim)
            progress(f"{spares} spares: {told(outcome)}")
            yield {"part": "spare", "spares": spares, "seed": seed, **outcome}
            if outcome["back_s"] is None:
                break


def await_more(run: Running) -> bool:
    done = run.of("committed")
    return run.await_round((done[-1]["last_round"] if done else 0) + STEADY_ROUNDS)


def await_warm(run: Running) -> bool:
    until_s = time.monotonic() + WARM_S
    while time.monotonic() < until_s and run.command.poll() is None:
        if has_warm_spare(run):
            return True
        time.sleep(0.2)
    return False


# -- the coordinator -----------------------------------------------------------------------------


def coordinator(folder: Path, seed: int, num: int) -> Found:
    """Kill the coordinator `num` times during one run."""
    agents = {"local": NUM_AGENTS, "spares": 0}
    wanted = job("coordinator", seed, until={"steps": FAR}, agents=agents)
    rng = random.Random(seed)
    with running(wanted, folder / f"coordinator-{seed}") as run:
        if run.find(lambda e: e["kind"] == "decision", START_S) is None:
            yield {"part": "coordinator", "survived": False, "words": run.words()}
            return
        for _ in range(num):
            if not await_more(run):
                break
            time.sleep(rng.uniform(0.0, 2.0))
            outcome = kill_coordinator(run)
            progress(f"coordinator: {told(outcome)}")
            yield {"part": "coordinator", "seed": seed, **outcome}
            if not outcome["survived"]:
                break
        run.command.send_signal(signal.SIGINT)
        code = run.finish(60.0)
        books = audit(run.events)
        yield {
            "part": "coordinator run", "seed": seed, "code": code, "lost": books.num_lost,
            "repeated": books.num_repeated, "recount": recount(run.events),
            "agent_deaths": sum(e["state"] == "lost" for e in run.of("agent")),
            "disagreements": len(run.of("disagreement")),
        }  # fmt: skip


def kill_coordinator(run: Running) -> dict[str, Any]:
    here, pids = members(run), {name: run.pid(name) for name in NAMES}
    fault_s = time.time()
    os.kill(run.coordinator(), signal.SIGKILL)
    returned = run.find(lambda e: e["kind"] == "coordinator", BACK_S, fault_s)
    firsts = [run.commit_of(name, fault_s, BACK_S) for name in here if returned]
    back = all(firsts) and bool(firsts)
    back_s = max(first["time_s"] for first in firsts if first) if back else None
    return {
        "survived": back,
        "words": "" if back else run.words(),
        "returned_s": returned["time_s"] - fault_s if returned else None,
        "back_s": back_s - fault_s if back_s else None,
        "same_agents": pids == {name: run.pid(name) for name in NAMES},
        **stand_stills(run, here, fault_s, back_s + 1.0 if back_s else None),
    }
