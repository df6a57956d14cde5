"""Follows the event log of a job's run, and keeps what the pool's decisions need."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO

from coterie.pool.decision.inputs import Measurements
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.compaction import Event, seq_and_kind
from coterie.runs.log.event_log import FREQUENT_KINDS

MIN_TIMED_S = 1.5  # of training on the same devices, after which the remaining time is estimated
MIN_GAIN_S = 10.0  # of such training, after which its speed corrects the predicted one
MIN_LONG_RUN_STEPS = 800  # The rounds of such a run can hold a whole batch of several agents.
IDLE_S = 3.0  # after which an agent that a plan has left out is reclaimed
UNPLANNED_IDLE_S = 120.0  # the same for runs that do not log which agents they have considered
DECLINED_S = 600.0  # until such an agent is offered again; it doubles each time
DOUBTED_S = 10.0  # the same for a device that should have been faster; it quadruples each time
SKIPPED_KINDS = FREQUENT_KINDS - {"progress"}
DAMAGE = (ValueError, TypeError, LookupError, AttributeError, ArithmeticError, RecursionError)


class RunWatch:
    """Reads each event once. The log may be missing, compacted, or replaced by a new one."""

    def __init__(self, run_folder: Path) -> None:
        self._path = run_folder / EVENTS_FILE
        self._version: tuple[int, int, int] | None = None
        self._forget()

    @property
    def measured(self) -> Measurements:
        """What the events so far show."""
        return self._run.measured

    @property
    def stopped_unix_s(self) -> float:
        """The time of the `stopped` event since the run's newest start, or else 0."""
        return self._run.stopped_unix_s

    def update(self) -> None:
        """Read the events that were logged since the last call."""
        try:
            status = self._path.stat()
            version = (status.st_ino, status.st_size, status.st_mtime_ns)
            if version != self._version:
                with self._path.open("rb") as file:
                    self._find_place(file)
                    self._read(file)
                self._version = version
        except FileNotFoundError:
            if self._version is not None:
                self._version = None
                self._forget()
        except OSError:  # Windows refuses to open a log while it is being replaced.
            return

    def _forget(self) -> None:
        self._run = _Run()
        self._offset_bytes = 0
        self._first_line = self._last_line = b""
        self._seq = -1

    def _find_place(self, file: BinaryIO) -> None:
        is_same_run = file.readline() == self._first_line
        file.seek(self._offset_bytes - len(self._last_line))
        if is_same_run and file.read(len(self._last_line)) == self._last_line:
            return
        self._offset_bytes = file.seek(0)
        self._last_line = b""
        for line in file if is_same_run else ():  # A compaction keeps the values of `seq`.
            seq = seq_and_kind(line)[0]
            if seq <= self._seq:
                self._offset_bytes += len(line)
                self._last_line = line
            if seq >= self._seq:
                return
        self._forget()

    def _read(self, file: BinaryIO) -> None:
        file.seek(self._offset_bytes)
        for line in file:
            if not line.endswith(b"\n"):
                break
            self._offset_bytes += len(line)
            self._first_line = self._first_line or line
            self._last_line = line
            seq, kind = seq_and_kind(line)
            self._seq = max(self._seq, seq)
            if kind not in SKIPPED_KINDS or b'"can_resume"' in line:
                with suppress(*DAMAGE):
                    self._run.add(json.loads(line))


@dataclass
class _Stint:
    """A period in which the same agents train."""

    fraction: float  # at its start
    seconds: float = 0.0
    samples: float = 0.0


class _Run:
    """Turns events into measurements. Its only clock is the time of the events."""

    def __init__(self) -> None:
        self.measured = Measurements()
        self.stopped_unix_s = 0.0
        self._now_s = 0.0
        self._s_per_fraction = 0.0
        self._timed_s = 0.0  # A shorter measurement does not replace a longer one.
        self._solo_factor = 1.0  # the achieved speed of one agent, divided by its predicted speed
        self._predicted_gain = 0.0
        self._efficiency = 1.0
        self._declines: dict[str, tuple[int, float]] = {}  # how often, and when last
        self._begin()

    def _begin(self) -> None:
        self._started_s = self._stepped_s = self._now_s
        self._has_stepped = self._names_candidates = False
        self._joined_s: dict[str, float] = {}  # of the agents that have not had work yet
        self._idle_s: dict[str, float] = {}  # when each agent without work is reclaimed
        self._workers: tuple[str, ...] = ()  # The one with the largest share comes first.
        self._generators: tuple[str, ...] = ()
        self._stint: _Stint | None = None

    def _set(self, **fields: Any) -> None:
        self.measured = replace(self.measured, **fields)

    def add(self, event: Event) -> None:
        self._now_s = _number(event["time_s"])
        known = self.measured
        match event["kind"]:
            case "run":
                self.stopped_unix_s = 0.0  # After the clock has jumped back, it would seem new.
                self._begin()
                self._set(replicas=0, url=str(event.get("url") or ""))
                if not event.get("resumed_from"):
                    self._set(steps=0.0, can_resume=None)
            case "stopped":
                self.stopped_unix_s = self._now_s
                self._begin()
            case "progress":
                self._add_progress(event)
            case "agent":
                self._add_agent(str(event["member"]), event["state"])
                self._add_loading(str(event["member"]), event["state"], str(event.get("reason")))
            case "decision":
                self._add_plan(event)
            case "ranks":
                self._set(has_ranks=True)
                self._set_workers(event["ranks"])
            case "homes":
                self._set_workers(event["homes"].values())
            case "roles":
                self._generators = tuple(name for name, does in event["roles"].items() if does)
                self._set_workers(self._generators)
            case "task":
                self._set(num_parameters=_number(event["num_parameters"]))
            case "link":
                links = dict(known.link_bytes_per_s)
                for name in (event["a"], event["b"]):
                    links[name] = max(links.get(name, 1.0), _number(event["bytes_per_s"]))
                self._set(link_bytes_per_s=links)
            case "demand":
                self._set(replicas=int(_number(event["replicas"])))
        if isinstance(event.get("can_resume"), bool):
            self._set(can_resume=event["can_resume"])

    def _add_agent(self, name: str, state: str) -> None:
        if state in ("joined", "returned") and name not in self._workers:
            self._joined_s[name] = self._now_s
            if not self._names_candidates:
                self._idle_s[name] = self._now_s + UNPLANNED_IDLE_S
        elif state in ("left", "lost"):
            self._generators = tuple(each for each in self._generators if each != name)
            self._set_workers(each for each in self._workers if each != name)
            self._idle_s.pop(name, None)
            self._joined_s.pop(name, None)

    def _add_loading(self, name: str, state: str, reason: str) -> None:
        refusals = {each: why for each, why in self.measured.refusals.items() if each != name}
        if state == "refused":
            refusals[name] = (self._now_s, reason)
        self._set(refusals=refusals, num_ready=self.measured.num_ready + (state == "ready"))

    def _set_workers(self, names: Iterable[str]) -> None:
        workers = tuple(dict.fromkeys(map(str, names)))
        if set(workers) != set(self._workers):
            self._stint = None
        for name in self._workers:
            self._idle_s[name] = self._now_s + UNPLANNED_IDLE_S
        self._workers = workers
        for name in workers:
            self._idle_s.pop(name, None)
            if name in self._joined_s:
                join_s = max(0.0, self._now_s - self._joined_s.pop(name))
                self._set(join_s={**self.measured.join_s, name: join_s})
        self._set(declined={n: by for n, by in self.measured.declined.items() if n not in workers})

    def _add_plan(self, event: Event) -> None:
        chosen = event["chosen"]
        shares = chosen["shares"]
        self._set_workers([*sorted(shares, key=lambda name: -shares[name]), *self._generators])
        if split := chosen.get("split"):
            stages = split["pipelines"][0]
            if len(stages) <= (self.measured.num_stages or math.inf):
                needed_bytes = sum(_number(stage["peak_bytes"]) for stage in stages)
                self._set(num_stages=len(stages), split_bytes=needed_bytes)
        if not (world := event.get("world")):
            return
        if not self._names_candidates:
            self._names_candidates = True
            self._idle_s.clear()
        solo_per_s = dict(self.measured.solo_per_s)
        batch = _number(world["batch"])
        for device in world["devices"]:
            name = device["name"]
            parallel_s = _number(device["per_sample_s"]) * batch
            step_s = _number(device["overhead_s"]) + parallel_s
            solo_per_s[name] = batch / step_s
            if name not in shares:
                self._joined_s.pop(name, None)
                self._idle_s[name] = min(self._idle_s.get(name, math.inf), self._now_s + IDLE_S)
            elif name == self._workers[0]:
                divisible_s = parallel_s * (1 - 1 / batch)
                if world.get("allows_timed") and world.get("num_steps", 0) >= MIN_LONG_RUN_STEPS:
                    divisible_s = step_s  # In timed rounds, each agent can take whole batches.
                self._set(step_s=step_s, parallel_fraction=divisible_s / step_s)
        self._set(solo_per_s={name: per_s for name, per_s in solo_per_s.items() if per_s > 0})
        self._efficiency = _number(chosen["efficiency"])
        options = [chosen, *event.get("rejected", ())]
        if shared := [o for o in options if len(o["shares"]) > 1 and not o.get("refused")]:
            best = chosen if len(shares) > 1 else max(shared, key=lambda o: o["goodput_per_s"])
            self._predicted_gain = self._gain(best["shares"], _number(best["goodput_per_s"]))
            if self._stint is None or self._stint.seconds < MIN_GAIN_S:
                self._set(gain=self._predicted_gain)

    def _gain(self, names: Iterable[str], per_s: float) -> float:
        *others, fastest = sorted(self.measured.solo_per_s[name] for name in names)
        return min(1.0, max(0.0, (per_s - fastest) / sum(others)))

    def _add_progress(self, event: Event) -> None:
        known = self.measured
        steps = _number(event.get("steps") or 0)
        fraction = None if event.get("fraction") is None else min(1.0, _number(event["fraction"]))
        if steps == known.steps:
            return
        self._set(steps=steps, fraction=fraction)
        if not self._has_stepped:
            self._has_stepped = True
            self._set(start_s=max(0.0, self._now_s - self._started_s))
        seconds = max(0.0, self._now_s - self._stepped_s)
        self._stepped_s = self._now_s
        self._reclaim_idle_agents()
        stint = self._stint
        if stint is None or steps < known.steps or (fraction or 0) < stint.fraction:
            self._stint = _Stint(fraction or 0.0)
            return
        stint.seconds += seconds
        stint.samples += seconds * _number(event.get("per_s") or 0)
        self._set(worked_s=known.worked_s + seconds)
        if stint.seconds >= max(MIN_TIMED_S, min(self._timed_s, MIN_GAIN_S)):
            self._timed_s = stint.seconds
            # The run's own estimate averages over all the devices that it has ever had.
            gained = (fraction or 0) - stint.fraction
            self._s_per_fraction = stint.seconds / gained if gained > 0 else 0.0
            self._set(timed_on=self._workers)
        if self._s_per_fraction and fraction is not None:
            self._set(eta_s=self._s_per_fraction * (1 - fraction))
        if stint.samples and stint.seconds >= MIN_TIMED_S and self._names_candidates:
            per_s = stint.samples / stint.seconds
            if len(self._workers) == 1:
                self._solo_factor = per_s / known.solo_per_s[self._workers[0]]
            elif stint.seconds >= MIN_GAIN_S:
                achieved = self._gain(self._workers, per_s * self._efficiency / self._solo_factor)
                self._set(gain=(achieved + self._predicted_gain) / 2)

    def _reclaim_idle_agents(self) -> None:
        declined = dict(self.measured.declined)
        for name in [name for name in declined if self._has_waited(name, DECLINED_S, factor=2)]:
            del declined[name]
            if len(self._workers) == 1:
                self._set(gain=None)
        for name, due_s in self._idle_s.items():
            is_open = declined.get(name) not in self._workers or name in self.measured.doubted
            if due_s <= self._now_s and is_open and self._workers:
                count = min(self._declines.get(name, (0, 0.0))[0], 10)
                self._declines[name] = (count + 1, self._now_s)
                declined[name] = self._workers[0]
        doubted = frozenset(n for n in declined if self._has_waited(n, DOUBTED_S, factor=4))
        if (declined, doubted) != (self.measured.declined, self.measured.doubted):
            self._set(declined=declined, doubted=doubted)

    def _has_waited(self, name: str, first_wait_s: float, factor: int) -> bool:
        count, declined_s = self._declines[name]
        return declined_s + first_wait_s * math.pow(factor, count - 1) <= self._now_s


def _number(value: Any) -> float:
    if not 0 <= value < 1e30:
        raise ValueError(value)
    return float(value)
