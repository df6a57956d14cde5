"""The pool's loop, which collects what machines and runs report, decides, and applies that."""

from __future__ import annotations

import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from coterie.cluster.transport.pairing.assignments import Assignment, DeviceState
from coterie.cluster.workspaces.inside import EXIT_CANNOT_RUN
from coterie.errors import EXIT_REFUSED, CoterieError
from coterie.machine.host import upgrade
from coterie.pool import job_process
from coterie.pool.decision.decide import decide
from coterie.pool.decision.eligibility import Site, why_excluded
from coterie.pool.decision.inputs import Decision, Demand, Device
from coterie.pool.moves import Exits, Start, is_ready, next_job
from coterie.pool.overview import full_disks
from coterie.pool.port import Machine
from coterie.pool.queue import STOPPED_EARLY, Entry, Queue, forget_parsed, update_job
from coterie.pool.rivals import find_rival, read_rivals
from coterie.pool.running_jobs import RunningJobs
from coterie.pool.sweeps.search import Sweeps
from coterie.pool.versions import environment_problem
from coterie.runs.log.event_text import printable

DECIDE_S = 2.0  # between two decisions, unless a job or a device comes or goes
SILENCE_S = 20.0  # after which a device is absent
RETURN_S = 600.0  # for which a run waits for an absent device, which may hold unsaved steps
ENDINGS = {"done": "has finished", "failed": "has failed", "cancelled": "was cancelled"}
ENDINGS[STOPPED_EARLY] = "has ended early"


@dataclass
class Report:
    """What a device has last said, and what the pool has last decided about it."""

    state: DeviceState
    pairing_id: str
    is_own: bool
    heard_s: float
    site: Site
    is_decided: bool = False
    target: int | None = None
    target_since_s: float = 0.0
    handled_exit: str = ""
    told_unused_gpus: str = ""


class PoolLoop:
    """Call `tick` regularly, and `assign` from any thread whenever a machine reports."""

    def __init__(self, queue: Queue, jobs: RunningJobs, tell: Callable[[str], object]) -> None:
        self._queue = queue
        self._jobs = jobs
        self._tell = tell
        self._sweeps = Sweeps(queue)
        self._lock = threading.Condition()
        self._now_s = 0.0
        self._entries: dict[int, Entry] = {}
        self._rivals: dict[int, list[str]] = {}
        self._starts: dict[int, Start] = {}
        self._decision = Decision({}, {})
        self._exits = defaultdict[int, dict[str, Exits]](dict)  # by job and device
        self._refused_s: dict[tuple[int, str], float] = {}  # the last time, by server and device
        self._inputs: object = None
        self._decided_s = 0.0
        self._stored: object = None
        self._outdated_runs = {*(queue.fact("outdated_runs") or ())}
        self._reports = {
            each["name"]: Report(
                DeviceState(**each),
                each["pairing_id"],
                each["is_own"],
                -SILENCE_S,
                Site(**each["site"]),
            )
            for each in queue.devices()
        }
        # After a restart, the devices that were present get the time to report their work.
        self._awaited = {each["name"] for each in queue.devices() if each["is_present"]}

    def assign(self, machine: Machine) -> list[Assignment] | None:
        """Record the devices of a machine and return their runs, or None before any decision."""
        with self._lock:
            for state in machine.devices:
                new = Report(state, machine.pairing_id, machine.is_own, self._now_s, machine.site)
                report = self._reports.setdefault(state.name, new)
                report.state = state
                report.site = machine.site
                report.pairing_id = machine.pairing_id
                report.heard_s = self._now_s
                self._awaited.discard(state.name)
            if self._inputs is None:
                return None
            found = (self._assignment(self._reports[each.name]) for each in machine.devices)
            return [each for each in found if each]

    def await_assignment(self, pairing_id: str, timeout_s: float) -> bool:
        """Wait until a device of a machine has a run to join, and return whether one has."""

        def has_run() -> bool:
            reports = (each for each in self._reports.values() if each.pairing_id == pairing_id)
            return any(map(self._assignment, reports))

        with self._lock:
            return self._lock.wait_for(has_run, timeout_s)

    def tick(self, now_s: float) -> None:
        """Update the jobs, decide, and apply the decision. `now_s` excludes the pool's pauses."""
        entries = self._jobs.refresh()
        num_usable = sum(
            self._is_present(r) and not r.state.held for r in [*self._reports.values()]
        )
        self._sweeps.advance(entries, num_usable, now_s)
        with self._lock:
            self._now_s = now_s
            self._announce_ends(entries)
            self._announce_unused_gpus()
            self._entries = {entry.id: entry for entry in entries}
            running = [entry for entry in entries if entry.state == "running"]
            self._starts = {entry.id: self._jobs.start_of(entry) for entry in running}
            if self._awaited and now_s < SILENCE_S:
                return
            self._note_exits()
            self._decide()
            self._stop_jobs(running)
            self._start_jobs(running)
            self._store_devices()
            self._lock.notify_all()

    def forget_revoked(self, read_pairings: Callable[[], Collection[str]]) -> None:
        """Restart the runs whose keys a revoked machine may have, since each start has new keys."""
        with self._lock:
            paired_ids = read_pairings()
            revoked = [n for n, each in self._reports.items() if each.pairing_id not in paired_ids]
            for name in revoked:
                report = self._reports.pop(name)
                self._awaited.discard(name)
                for entry in self._queue.active():
                    turns = self._queue.turns(entry.started_s) if entry.started_s else ()
                    worked = {(turn["device"], turn["job"]) for turn in turns}
                    if (name, entry.id) in worked or entry.id == report.target:
                        job_process.stop(self._queue, entry)

    def _assignment(self, report: Report) -> Assignment | None:
        current = self._working_for(report)
        if report.is_decided:
            has_devices = current is not None and bool(self._decision.devices.get(current.job))
            job = next_job(current, report.target, self._starts, has_devices)
        else:
            job = current.job if current else None
        if job is None or report.state.held:
            return None
        if self._is_excluded(entry := self._entries[job], report):  # The decision may be older.
            return None
        submission = entry.submission
        access = self._jobs.workspaces.get(entry.run_id)
        if access is None:  # The job has just ended.
            return None
        if not report.is_own:
            access = access.model_copy(update={"own_token": ""})
        paths = {"folder": submission.folder, "root": submission.root}
        paths["run_folder"] = str(submission.run_path)
        return Assignment(
            device=report.state.name,
            run_id=entry.run_id,
            job=entry.name,
            port=entry.port,
            key=self._jobs.key_of(entry),
            is_language_model=submission.is_language_model,
            is_script=submission.is_script,
            workspace=access,
            num_devices=submission.min_devices if submission.is_command else 1,
            **(paths if report.is_own else {}),
        )

    def _working_for(self, report: Report) -> Start | None:
        run_id = report.state.run_id
        return next(
            (s for s in self._starts.values() if self._entries[s.job].run_id == run_id), None
        )

    def _is_present(self, report: Report) -> bool:
        return self._now_s - report.heard_s < SILENCE_S

    def _note_exits(self) -> None:
        """Avoid a device on which a job's agent fails, and end a job that fails on all of them."""
        serving = [self._entries[job] for job, start in self._starts.items() if not start.is_ending]
        by_run_id = {entry.run_id: entry for entry in serving}
        for name, report in self._reports.items():
            ended = report.state.last_exit
            if ended is None or ended.id == report.handled_exit:
                continue
            report.handled_exit = ended.id
            if not ended.exit_code or (entry := by_run_id.get(ended.run_id)) is None:
                continue
            error = ended.error or f"Its agent has ended with code {ended.exit_code}."
            has_raised = ended.exit_code == EXIT_REFUSED and not self._jobs.progress(entry)
            is_final = has_raised and entry.submission.plan.is_script
            self._note_failure(entry, name, error, ended.exit_code == EXIT_CANNOT_RUN or is_final)
        for entry in (e for e in serving if e.submission.is_server or e.submission.is_batch):
            # A replica that cannot load its model does not exit.
            for name, (time_s, error) in self._jobs.measured(entry).refusals.items():
                is_new = time_s > self._refused_s.get((entry.id, name), entry.started_s or 0)
                self._refused_s[entry.id, name] = time_s
                if is_new and name not in self._avoided(entry):
                    self._note_failure(entry, name, error)

    def _note_failure(self, entry: Entry, name: str, error: str, is_final: bool = False) -> None:
        exits = self._exits[entry.id]
        earlier = exits.pop(name, Exits())  # The newest error comes last.
        exits[name] = earlier.after(error, self._jobs.progress(entry), self._now_s)
        if is_final:
            exits[name] = exits[name].as_final(self._now_s)
        self._tell(f"{entry.name} has failed on {name}: {error}")
        # The devices of other servers may never become free.
        servers = {job for job, start in self._starts.items() if start.is_server} - {entry.id}
        others = [
            each
            for each, report in self._reports.items()
            if report.target not in servers
            and not (report.state.is_broken or self._is_excluded(entry, report))
        ]
        absent = [each for each in others if not self._is_present(self._reports[each])]
        others = [each for each in others if each not in absent]
        own = [each for each in exits if each in self._reports and self._reports[each].is_own]
        if own and entry.submission.plan.is_script:
            # What fails in its own environment does not wait for machines that are paused.
            barred = self._barred(entry)
            reports = {each: self._reports[each] for each in others if each not in barred}
            others = [n for n, r in reports.items() if not r.state.held]
        if all(exits.get(each, Exits()).is_hopeless for each in (name, *own, *others)):
            name = own[-1] if own and is_final else name
            cause = "No device can run it."
            if absent:
                cause = f"No present device can run it. Resume it when {absent[0]} is back."
            job_process.give_up(self._queue, entry, f"{cause} On {name}: {exits[name].error}")

    def _decide(self) -> None:
        demands = list(self._demands())
        self._restart_outdated(demands)
        present = {name: each for name, each in self._reports.items() if self._is_present(each)}
        inputs = (
            [(each.id, each.priority, each.refused_by) for each in demands],
            [(each.measured.timed_on, each.measured.replicas) for each in demands],
            [(name, each.state.held) for name, each in present.items()],
        )
        if inputs == self._inputs and self._now_s < self._decided_s + DECIDE_S:
            return
        self._inputs = inputs
        self._decided_s = self._now_s
        self._decision = decide(demands, [self._device(each) for each in present.values()])
        targets = {name: job for job, names in self._decision.devices.items() for name in names}
        for name, report in self._reports.items():
            report.is_decided = name in present
            if targets.get(name) != report.target:
                report.target = targets.get(name)
                report.target_since_s = self._now_s
        if demands:
            self._store_reasons()

    def _demands(self) -> Iterator[Demand]:
        self._rivals = read_rivals(self._queue, self._entries.values())
        is_replaced = len(self._starts) < len(self._entries) and upgrade.is_replaced()
        for entry in self._entries.values():
            start = self._starts.get(entry.id)
            if entry.is_cancelled or (start and start.is_ending and not entry.is_stopping):
                continue
            if (
                (submission := entry.submission).is_unchosen
                or entry.is_held
                or self._must_wait(entry, is_replaced)
            ):
                continue
            waited_until_s = entry.started_s if start and entry.started_s else time.time()
            yield Demand(
                id=entry.id,
                name=entry.name,
                priority=entry.priority,
                is_server=submission.is_server,
                is_script=submission.is_script,
                is_rigid=submission.has_ranks or submission.is_command,
                is_on_one_machine=submission.is_on_one_machine,
                is_resumable=submission.is_resumable,
                min_devices=submission.min_devices,
                max_devices=submission.max_devices,
                memory_bytes=submission.memory_bytes,
                waited_s=max(0.0, waited_until_s - entry.waiting_since_s),
                running_s=max(0.0, time.time() - waited_until_s),
                refused_by=(*self._avoided(entry), *self._barred(entry), *self._excluded(entry)),
                measured=self._jobs.measured(entry),
            )

    def _must_wait(self, entry: Entry, is_replaced: bool) -> bool:
        """Return whether a job cannot start on any device, and store the reason."""
        if entry.state != "queued":
            return False
        reason = self._obstacle(entry) or environment_problem(entry, is_replaced)
        if reason and reason != entry.reason:
            with suppress(CoterieError):  # The queue's own disk may be the full one.
                self._queue.update(entry.id, {"is_cancelled": False}, reason=reason)
        return bool(reason)

    def _obstacle(self, entry: Entry) -> str:
        ids = entry.submission.dependencies
        for earlier in self._queue.existing(each for each in ids if each not in self._entries):
            if earlier.is_aborted:
                job_process.give_up(self._queue, entry, f"{earlier.name} {ENDINGS[earlier.state]}.")
            if earlier.is_aborted or not earlier.ended_s:  # It may just have been resumed.
                return f"It waits until {earlier.name} has finished."
        if awaited := [self._entries[each] for each in ids if each in self._entries]:
            if awaited[0].is_held:
                return f"It waits for a stopped job. Run: coterie resume {awaited[0].name}"
            return f"It waits until {awaited[0].name} has finished."
        if rival := find_rival(entry, self._entries, self._rivals):
            return f"It waits for {rival.name}, because both may write the same files."
        if not os.path.isdir(folder := entry.submission.folder):
            return f"Its folder {folder} is missing. Bring it back, or cancel the job."
        return " ".join(full_disks(self._queue, [entry]))

    def _barred(self, entry: Entry) -> list[str]:
        """Return the devices that a job does not get, although it has not failed on them."""
        submission = entry.submission
        if submission.is_command and entry.state == "running":
            others = [n for n, r in self._reports.items() if r.state.run_id != entry.run_id]
            if len(others) < len(self._reports):  # It may still be running on a silent machine.
                return others
        if submission.plan.obstacle:
            return [name for name, report in self._reports.items() if not report.is_own]
        return []

    def _excluded(self, entry: Entry) -> list[str]:
        return [name for name, each in self._reports.items() if self._is_excluded(entry, each)]

    def _is_excluded(self, entry: Entry, report: Report) -> bool:
        is_running = entry.state == "running"
        if report.site.other_version or (is_running and entry.run_id in self._outdated_runs):
            return not (is_running and report.state.run_id == entry.run_id)
        return not report.site.is_chosen(report.state.name, entry.submission.on)

    def _restart_outdated(self, demands: Sequence[Demand]) -> None:
        """Restart the runs of another version that lose nothing, so that their machines upgrade."""
        for demand in demands:
            entry = self._entries[demand.id]
            is_outdated = entry.run_id in self._outdated_runs and entry.state == "running"
            if is_outdated and demand.can_resume and not self._starts[entry.id].is_ending:
                job_process.stop(self._queue, entry)

    def _avoided(self, entry: Entry) -> dict[str, str]:
        exits = self._exits.get(entry.id, {}).items()
        return {name: each.error for name, each in exits if self._now_s < each.avoided_until_s}

    def _device(self, report: Report) -> Device:
        current = self._working_for(report)
        if current and not report.is_decided:
            report.target = current.job
        state = report.state
        held = state.held
        if current and current.is_ending and state.awaited:
            held = held or f"{self._entries[current.job].name} still has processes there"
        return Device(
            name=state.name,
            memory_bytes=state.memory_bytes,
            flops=state.flops,
            kind=state.kind,
            is_own=report.is_own,
            machine=report.pairing_id,
            held=held,
            job=report.target if report.target in self._entries else None,
            assigned_s=self._now_s - report.target_since_s,
        )

    def _stop_jobs(self, running: Sequence[Entry]) -> None:
        for entry in running:
            if self._starts[entry.id].is_ending or entry.submission.is_server:
                continue
            num_devices = len(self._decision.devices.get(entry.id, ()))
            lacks_agents = num_devices < entry.num_awaited and not self._jobs.has_progressed(entry)
            working = [each for each in self._reports.values() if each.state.run_id == entry.run_id]
            if (lacks_agents or not num_devices) and all(map(self._can_leave, working)):
                job_process.stop(self._queue, entry)

    def _can_leave(self, report: Report) -> bool:
        if not self._is_present(report):
            return self._now_s - report.heard_s > RETURN_S
        return is_ready(report.target, self._starts)

    def _start_jobs(self, running: Sequence[Entry]) -> None:
        starting = [
            (entry, len(names) if entry.submission.has_ranks else entry.submission.min_devices)
            for entry in self._entries.values()
            if entry.state == "queued" and (names := self._decision.devices.get(entry.id))
        ]
        self._jobs.start(starting, {entry.port for entry in running})

    def _announce_ends(self, entries: Sequence[Entry]) -> None:
        tries = {entry.id: entry.num_retries for entry in entries}
        gone = [job for job, each in self._entries.items() if tries.get(job) != each.num_retries]
        for entry in self._queue.existing(gone):
            if entry.ended_s:
                self._tell(f"{entry.name} {ENDINGS[entry.state]}. {entry.reason}".strip())
        for job in gone:
            self._exits.pop(job, None)
            self._refused_s = {key: at_s for key, at_s in self._refused_s.items() if key[0] != job}
            forget_parsed()

    def _announce_unused_gpus(self) -> None:
        for name, report in self._reports.items():
            reason = report.state.unused_gpus
            if self._is_present(report) and reason != report.told_unused_gpus:
                report.told_unused_gpus = reason
                if reason:
                    self._tell(printable(f"{name}: {reason}"))

    def _store_reasons(self) -> None:
        sites = {name: each.site for name, each in self._reports.items() if self._is_present(each)}
        with self._queue.connect() as connection:
            for job, reason in self._decision.reasons.items():
                entry = self._entries[job]
                if not self._decision.devices.get(job):
                    wanted = entry.submission
                    reason = why_excluded(wanted.on, sites, wanted.min_devices) or reason
                measured = self._jobs.measured(entry)
                errors = [f"On {name}: {error}" for name, error in self._avoided(entry).items()]
                if (obstacle := entry.submission.plan.obstacle) and self._barred(entry):
                    errors.insert(0, f"It stays on the pool's machine. {obstacle}")
                changes = {
                    "reason": " ".join([reason, *errors[-1:]]),
                    "fraction": measured.fraction,
                    "eta_s": measured.eta_s,
                    "url": measured.url,
                }
                if any(getattr(entry, name) != value for name, value in changes.items()):
                    update_job(connection, job, {"ended_s": None, "is_cancelled": False}, changes)

    def _store_devices(self) -> None:
        working = {
            name: start.job
            for name, report in self._reports.items()
            if self._is_present(report) and (start := self._working_for(report))
        }
        rows: list[dict[str, Any]] = [
            report.state.model_dump(exclude={"last_exit"})
            | {"pairing_id": report.pairing_id, "is_own": report.is_own, "job": working.get(name)}
            | {"is_present": self._is_present(report), "site": asdict(report.site)}
            for name, report in self._reports.items()
        ]
        essentials = [row | {"memory_bytes": row["memory_bytes"] >> 30} for row in rows]
        if essentials != self._stored:
            self._queue.record_turns(working)
            self._queue.set_fact("devices", rows)
            self._stored = essentials
