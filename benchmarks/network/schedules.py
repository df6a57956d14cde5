"""Run seeded schedules of network faults against training and serving. Needs root and nftables.

Real `coterie` commands run on three or four hosts, with links of 100 Mbit/s and a round trip of
20 ms. A schedule puts delay, jitter, loss, deep queues, NAT, outages, sleep, new addresses and full
disks on workers and on the first machine, one or two at a time. It passes if all of this holds:

- The others do not stand still for 20 s during a fault of one worker, if they can go on without it.
- After each fault, the run makes progress and uses every worker again. No command is restarted.
- `coterie audit` passes, or each request gets the right prediction or an error that it can retry.

The split workloads have three stages, so a fourth host is a spare, which only has to be connected.
Their recovery then counts as at least 15 s, which is how long a spare's connection is watched.
Schedules with the same workload and hosts share a run until one of them fails. A failure's logs are
kept, with the stack of every thread. A seed fixes the faults, but not their exact timing.
"""

from __future__ import annotations

import shutil
import signal
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.network import faults, workloads
from benchmarks.network.faults import FIRST, Episode, Fault, Schedule
from benchmarks.network.workloads import POLL_S, START_LIMIT_S, WORKLOADS, Failure, Workload
from benchmarks.testbed import BedError, isolated_bed

NUM_SCHEDULES = 30
STANDSTILL_S = 20.0
STARTING = threading.Semaphore(2)  # Starting a run takes far more CPU time than running it.


@dataclass(frozen=True)
class Settings:
    logs: Path
    recovery_limit_s: float = 90.0
    standstill_s: float = STANDSTILL_S


def longest_gap_s(times_s: Sequence[float], start_s: float, stop_s: float) -> float:
    """Return the longest time without progress between two times.

    >>> longest_gap_s([0.0, 2.0, 7.0, 30.0], 1.0, 8.0)
    5.0
    """
    within_s = sorted(at_s for at_s in times_s if start_s < at_s < stop_s)
    return max(later - earlier for earlier, later in pairwise([start_s, *within_s, stop_s]))


def run_episode(workload: Workload, episode: Episode, settings: Settings) -> dict[str, Any]:
    """Inject an episode's faults, wait until the run has recovered, and return the times."""
    affected = {fault.host for fault in episode.faults}
    others_can_go_on = workload.can_lose_a_worker and len(affected) == 1 and FIRST not in affected
    start_s = time.time()
    if Fault("sleep", FIRST) in episode.faults:
        workload.first_sleeps.append((start_s, episode.duration_s))
    with ExitStack() as stack:
        for fault in episode.faults:
            stack.enter_context(faults.injected(workload.bed, fault))
        while time.time() < start_s + episode.duration_s:
            time.sleep(POLL_S)
            workload.observe()
    healed_s = time.time()
    workload.await_workers(settings.recovery_limit_s)
    pause_s = longest_gap_s(workload.progress_s(), start_s, time.time())
    if others_can_go_on and pause_s > settings.standstill_s:
        raise Failure(f"The other machines stood still for {pause_s:.0f} s.")
    return {
        "kinds": " and ".join(fault.kind for fault in episode.faults),
        "pause_s": pause_s if others_can_go_on else None,
        "recovery_s": time.time() - healed_s,
    }


def run_schedule(
    workload: Workload, schedule: Schedule, settings: Settings, is_last: bool
) -> dict[str, Any]:
    """Run a schedule, and start the workload first if necessary. The result names any failure."""
    row = {"workload": schedule.workload, "seed": schedule.seed, "hosts": schedule.num_hosts}
    episodes, checked, failure = [], {}, None
    timeline = [(time.monotonic(), "the start")]
    try:
        if not workload.programs:
            with STARTING:
                workload.start()
                workload.wait(lambda: None if workload.progress_s() else "No work", START_LIMIT_S)
            workload.await_workers(settings.recovery_limit_s)
        for episode in schedule.episodes:
            timeline.append((time.monotonic(), str(episode)))
            episodes.append(run_episode(workload, episode, settings))
        timeline.append((time.monotonic(), "the last fault"))
        checked = workload.check_nothing_lost(settings.recovery_limit_s)
        if is_last:
            workload.stop()
    except (Failure, BedError, OSError) as error:
        failure = f"After {timeline[-1][1]}: {error}"
        keep_logs(workload, [*timeline, (time.monotonic(), failure)], settings.logs / str(schedule))
    progress(f"{schedule}: {failure or 'passed'}")
    return {**row, "failure": failure, "episodes": episodes, "checked": checked}


def keep_logs(workload: Workload, timeline: list[tuple[float, str]], folder: Path) -> None:
    """Make all processes print their stacks and end, and copy their output and the run's logs."""
    bed = workload.bed
    for name in bed.hosts:
        bed.signal_programs(name, signal.SIGABRT)
    time.sleep(2.0)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    lines = [(at_s, "FAULT", text) for at_s, text in timeline]
    for name, program in workload.programs.items():
        lines += [(at_s, name, text) for at_s, text in program.lines]
    to_unix_s = time.time() - time.monotonic()
    lines.sort(key=lambda line: line[0])
    merged = (f"{at_s + to_unix_s:.1f} {name:6} {text}\n" for at_s, name, text in lines)
    (folder / "output.log").write_text("".join(merged))
    for path in (bed.folder(FIRST) / workload.run_folder).glob("*"):
        if path.suffix in (".log", ".jsonl"):
            shutil.copy(path, folder)


def run_in_turn(schedules: Sequence[Schedule], settings: Settings) -> Iterator[dict[str, Any]]:
    """Run schedules that have the same workload and hosts, with a new run after each failure."""
    left = list(schedules)
    while left:
        with (
            isolated_bed(faults.hosts(left[0].num_hosts)) as bed,
            closing(workloads.create(left[0].workload, bed)) as workload,
        ):
            while left:
                schedule = left.pop(0)
                before_s = sum(map(bed.cpu_seconds, bed.hosts))
                row = run_schedule(workload, schedule, settings, is_last=not left)
                yield {**row, "cpu_s": sum(map(bed.cpu_seconds, bed.hosts)) - before_s}
                if row["failure"]:
                    break


def run_all(
    schedules: Sequence[Schedule], settings: Settings, num_runs: int, results: Results
) -> None:
    by_run: dict[tuple[str, int], list[Schedule]] = {}
    for schedule in schedules:
        by_run.setdefault((schedule.workload, schedule.num_hosts), []).append(schedule)
    lock = threading.Lock()

    def run(shared: Sequence[Schedule]) -> None:
        for row in run_in_turn(shared, settings):
            with lock:
                results.add([row])

    with ThreadPoolExecutor(num_runs) as pool:
        list(pool.map(run, by_run.values()))


def choose(names: Sequence[str], seeds: Sequence[int] | None) -> list[Schedule]:
    """Return the schedules of these seeds, or else those of the default 30 for these workloads."""
    if seeds is not None:
        return [faults.draw(name, seed) for seed in seeds for name in names]
    default = [faults.draw(name, seed) for seed in range(NUM_SCHEDULES) for name in WORKLOADS]
    return [each for each in default[:NUM_SCHEDULES] if each.workload in names]


def report(measured: Sequence[Row]) -> None:
    rows = [{**row, "passed": not row["failure"]} for row in measured]
    print_table("Schedules", rows, "workload", ["passed", "cpu_s"])
    episodes = [{**row, **episode} for row in measured for episode in row["episodes"]]
    print_table("Seconds until every machine is back", episodes, "workload hosts", ["recovery_s"])
    moves = [each for each in episodes if each["kinds"] == "new address" and each["pause_s"]]
    title = "Longest pause of the others after a worker's new address"
    print_table(title, moves, "workload hosts", ["pause_s"])
    failed = [row for row in measured if row["failure"]]
    print_table("Failures", failed, "workload seed", ["failure"])


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=WORKLOADS)
    parser.add_argument("--seeds", type=int, nargs="+", help="30 schedules in all by default")
    parser.add_argument("--runs", type=int, default=8, help="how many run side by side")
    parser.add_argument("--logs", type=Path, default=ROOT / "build" / "network")
    parser.add_argument("--list", action="store_true", help="only print the schedules")
    args = parser.parse_args()
    schedules, results = choose(args.workloads, args.seeds), Results(args, [])
    if args.list:
        print(*(f"{each}: {'; '.join(map(str, each.episodes))}" for each in schedules), sep="\n")
    elif not args.show:
        run_all(schedules, Settings(args.logs), args.runs, results)
    report(results.measured)
    if not args.show and any(row["failure"] for row in results.measured):
        raise SystemExit(f"Some schedules failed. Their logs are in {args.logs}.")


if __name__ == "__main__":
    main()
