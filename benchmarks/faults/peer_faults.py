"""Kills and restarts the processes of torchft and torchrun, and measures their recovery."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.common.ranks import free_port
from benchmarks.faults.analysis import first_after, longest_gap_s, pause_s, thrown_away, typical_s
from benchmarks.faults.fault_runs import doing, end_all

PEERS = "benchmarks.faults.peers"
NUM_PROCESSES = 3
START_S = 180.0
LIMIT_S = 120.0  # a recovery that takes longer counts as failed
STEADY_STEPS = 30  # steps before each kill
CALM_S = 3.0  # the kill comes at a random time within this interval
POLL_S = 0.05
# Without this, restarted workers find stale addresses in torchrun's store.
FRESH_STORE = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}

Line = Mapping[str, Any]


@dataclass
class Peer:
    """The processes of one baseline, with their logs in a folder."""

    kind: str  # torchft_manager, torchft_ddp or torchrun_ddp
    python: str
    folder: Path
    seed: int
    programs: dict[int, subprocess.Popen[str]] = field(default_factory=dict)
    others: list[subprocess.Popen[str]] = field(default_factory=list)
    lighthouse: str = ""

    @property
    def restarts_itself(self) -> bool:
        """Whether a launcher restarts the ranks, as torchrun does."""
        return self.kind == "torchrun_ddp"

    def start(self) -> None:
        if self.restarts_itself:
            argv = ["-m", "torch.distributed.run", "--standalone", "--nnodes", "1"]
            argv += ["--nproc-per-node", str(NUM_PROCESSES), "--max-restarts", "100"]
            argv += ["--monitor-interval", "0.1"]
            argv += ["-m", f"{PEERS}.{self.kind}", str(self.folder)]
            self.others.append(self._begin("torchrun", [*argv, "--seed", str(self.seed)]))
            return
        self.lighthouse = f"127.0.0.1:{free_port()}"
        words = ["-m", f"{PEERS}.torchft_parts", self.lighthouse.rpartition(":")[2]]
        self.others.append(self._begin("lighthouse", [*words, str(self.folder)]))
        for rank in range(NUM_PROCESSES):
            self.start_rank(rank)

    def start_rank(self, rank: int) -> None:
        words = ["-m", f"{PEERS}.{self.kind}", str(self.folder), "--rank", str(rank)]
        words += ["--lighthouse", self.lighthouse, "--seed", str(self.seed)]
        self.programs[rank] = self._begin(f"rank{rank}", words)

    def _begin(self, name: str, words: list[str]) -> subprocess.Popen[str]:
        known = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "RUST_LOG": "warn"}
        env = {**os.environ, **known, **FRESH_STORE}
        with (self.folder / f"{name}.log").open("a") as log:
            return subprocess.Popen(
                [self.python, *words], env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                text=True, start_new_session=True,
            )  # fmt: skip

    # -- logs --------------------------------------------------------------------------------------

    def lines(self, rank: int) -> list[Line]:
        path = self.folder / f"rank{rank}.jsonl"
        if not path.exists():
            return []
        whole = path.read_text().rpartition("\n")[0]
        return [json.loads(line) for line in whole.splitlines()]

    def steps(self, rank: int) -> list[Line]:
        return [line for line in self.lines(rank) if line["kind"] == "step"]

    def commits(self, rank: int) -> list[float]:
        return [line["time_s"] for line in self.steps(rank) if line["committed"]]

    def births(self, rank: int) -> list[float]:
        """Return the times at which a rank's processes had finished their imports."""
        return [line["time_s"] for line in self.lines(rank) if line["kind"] == "begin"]

    def pid(self, rank: int) -> int:
        return [line["pid"] for line in self.lines(rank) if line["kind"] == "begin"][-1]

    def ended(self, but: int | None = None) -> list[int]:
        """Return the exited ranks except `but`, with -1 for a launcher or lighthouse."""
        gone = [rank for rank, p in self.programs.items() if rank != but and p.poll() is not None]
        return gone + [-1 for program in self.others if program.poll() is not None]

    def words(self) -> str:
        """Return the last lines of each process's log."""
        found = []
        for path in sorted(self.folder.glob("*.log")):
            said = [line for line in path.read_text(errors="replace").splitlines() if line.strip()]
            found += [f"{path.stem}: {line[:200]}" for line in said[-2:]]
        return "\n".join(found)

    def wait(self, done: Callable[[], bool], limit_s: float, but: int | None = None) -> str:
        """Wait for a condition. Return "" on success, and the reason otherwise."""
        until_s = time.monotonic() + limit_s
        while not done():
            if gone := self.ended(but):
                return f"processes ended: {gone}"
            if time.monotonic() > until_s:
                return f"nothing for {limit_s:g} s"
            time.sleep(POLL_S)
        return ""


@contextmanager
def standing(peer: Peer) -> Iterator[Peer]:
    peer.folder.mkdir(parents=True, exist_ok=True)
    try:
        peer.start()
        yield peer
    finally:
        for program in [*peer.others, *peer.programs.values()]:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(program.pid, signal.SIGKILL)
            program.wait()
        end_all(str(peer.folder))


def kills(
    kind: str, python: str, folder: Path, seed: int, num: int, progress: Callable[[str], None]
) -> Iterator[dict[str, Any]]:
    """Kill ranks one at a time, and restart the baseline whenever it does not survive."""
    rng, done, lives = random.Random(seed), 0, 0
    while done < num and lives < 2 * num + 2:
        lives += 1
        with standing(Peer(kind, python, folder / f"{kind}-{seed}-{lives}", seed)) as peer:
            why = peer.wait(lambda: all_steady(peer, 0.0), START_S)
            if why:
                progress(f"{kind} did not start: {why}\n{peer.words()}")
                yield {"arm": kind, "seed": seed, "failed": why, "words": peer.words()}
                continue
            while done < num:
                done += 1
                outcome = kill_one(peer, rng)
                progress(f"{kind}: kill {done} of {num}: {told(outcome)}")
                yield {"arm": kind, "seed": seed, "life": lives, **outcome}
                if not outcome["survived"]:
                    break


def all_steady(peer: Peer, since_s: float) -> bool:
    return all(
        sum(time_s > since_s for time_s in peer.commits(rank)) >= STEADY_STEPS
        for rank in range(NUM_PROCESSES)
    )


def kill_one(peer: Peer, rng: random.Random) -> dict[str, Any]:
    victim = rng.randrange(NUM_PROCESSES)
    survivors = [rank for rank in range(NUM_PROCESSES) if rank != victim]
    time.sleep(rng.uniform(0.0, CALM_S))
    before = {rank: len(peer.steps(rank)) for rank in range(NUM_PROCESSES)}
    at = {rank: doing(peer.pid(rank)) for rank in range(NUM_PROCESSES)}
    fault_s = time.time()
    os.kill(peer.pid(victim), signal.SIGKILL)
    if not peer.restarts_itself:
        peer.programs[victim].wait()
        peer.start_rank(victim)
    why = peer.wait(lambda: all_steady(peer, fault_s + 0.2), LIMIT_S)
    commits = {rank: peer.commits(rank) for rank in range(NUM_PROCESSES)}
    step_s = typical_s([time_s for time_s in commits[survivors[0]] if time_s <= fault_s][-100:])
    born_s = first_after(peer.births(victim), fault_s)
    back_s = born_s and (first_after(commits[victim], fault_s + born_s) or 0.0) + born_s
    pauses = [pause_s(commits[rank], fault_s, step_s) for rank in survivors]
    rejoin_gaps = [
        longest_gap_s(commits[rank], fault_s + back_s - 1.0, fault_s + back_s + 1.0)
        for rank in survivors
        if back_s is not None and not peer.restarts_itself
    ]
    vain = [in_vain(peer.steps(rank), before[rank]) for rank in survivors]
    return {
        "victim": victim,
        "victim_was": at[victim],
        "others_were": [at[rank] for rank in survivors],
        "survived": not why,
        "why": why,
        "words": peer.words() if why else "",
        "step_s": step_s,
        "pauses_s": [pause for pause in pauses if pause is not None] if not why else [],
        "back_s": back_s if not why else None,
        "rejoin_gaps_s": [max(0.0, gap - step_s) for gap in rejoin_gaps if gap is not None],
        "dropped": sum(each["dropped"] for each in vain),
        "repeated": sum(each["repeated"] for each in vain),
        "never_learned": never_learned(peer, survivors[0], before[survivors[0]]),
    }


def in_vain(steps: list[Line], since: int) -> dict[str, int]:
    """Count the steps that were dropped or repeated after the first `since` steps."""
    before, now = thrown_away(steps[:since]), thrown_away(steps)
    return {key: now[key] - before[key] for key in now}


def never_learned(peer: Peer, rank: int, since: int) -> int:
    """Count the batch shares that were missing from committed steps."""
    steps = peer.steps(rank)[since:]
    return sum(NUM_PROCESSES - line["members"] for line in steps if line["committed"])


def told(outcome: Mapping[str, Any]) -> str:
    if not outcome["survived"]:
        return f"not survived: {outcome['why']}"
    pauses = ", ".join(f"{pause:.2f}" for pause in outcome["pauses_s"])
    return f"pauses {pauses} s, back after {outcome['back_s']:.1f} s ({outcome['victim_was']})"
