"""Agents on a Ray cluster: one node dies, another one is cut off, and both return."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from benchmarks.testbed import hosts as beds
from benchmarks.testbed.hosts import Host
from benchmarks.testbed.links import why_unshaped
from coterie.runs.log.audit import audit
from tests.support.desk import COTERIE
from tests.support.ray_bed import SHORT, RayBed, ray_bed
from tests.support.ray_guard import starts_ray, why_no_ray
from tests.support.timed_runs import check_timed_run, delivered_loss, write_long_job

WHY = why_no_ray() or why_unshaped()
pytestmark = [
    pytest.mark.processes,
    starts_ray,
    pytest.mark.skipif(bool(WHY), reason=f"no cluster can be laid here: {WHY}"),
]
HEAD, ANN, BOB = "head", "ann", "bob"


@pytest.fixture
def cluster() -> Iterator[RayBed]:
    with (
        beds.testbed([Host(HEAD), Host(ANN), Host(BOB)]) as bed,
        ray_bed(bed, HEAD, SHORT) as cluster,
    ):
        cluster.build((ANN, BOB))
        yield cluster


def test_lost_nodes_return_by_themselves(desk: Any, cluster: RayBed, tmp_path: Path) -> None:
    ann, bob = (cluster.bed.address_of(host) for host in (ANN, BOB))
    engine = {"kind": "ray", "address": cluster.address}
    words = {"until": {"minutes": 20}, "strategy": "local-sgd(4)", "deterministic": True}
    job = desk.job(agents={"join_timeout_s": 120.0}, engine=engine, **words)

    def state(name: str, state: str, after: int) -> int:
        wanted = (name, state)
        return int(
            desk.await_event(
                lambda e: (
                    e["seq"] > after
                    and e["kind"] == "agent"
                    and (e["member"], e["state"]) == wanted
                )
            )["seq"]
        )

    def event(words: str, after: int) -> int:
        return int(
            desk.await_event(
                lambda e: e["seq"] > after and e["kind"] == "placed" and words in e["text"]
            )["seq"]
        )

    def at_work(name: str, after: int) -> int:
        return int(
            desk.await_event(lambda e: e["seq"] > after and name in e.get("leases", ()))["seq"]
        )

    command = [sys.executable, COTERIE, "train", str(job), "--json"]
    with (tmp_path / "command.log").open("w") as log:
        run = cluster.bed.run(
            HEAD, [*command, "--runs", str(desk.runs)], cluster.env,
            stdout=subprocess.PIPE, stderr=log,
        )  # fmt: skip
    for name in (ann, bob):
        at_work(name, -1)

    cluster.kill(ANN)
    lost = state(ann, "lost", 0)
    cluster.start(ANN)
    back = state(ann, "rejoined", lost)
    at_work(ann, back)

    pid = desk.agent(bob).pid
    cluster.bed.cut(BOB)
    suspected = state(bob, "suspected", back)
    at_work(ann, event(f"{bob} cannot be reached", suspected))
    cluster.bed.mend(BOB)
    rejoined = state(bob, "rejoined", suspected)
    at_work(bob, rejoined)
    assert desk.agent(bob).pid == pid  # the same process: it outlived its node's Ray
    cluster.start(BOB)
    taken = event(f"{bob} on node", rejoined)
    at_work(bob, taken)
    assert desk.agent(bob).pid == pid  # and was not started twice

    run.terminate()
    out, _ = run.communicate(timeout=60.0)
    assert run.returncode == 130, out
    assert audit(desk.events()).is_exact


@pytest.mark.slow
def test_a_long_job_uses_timed_rounds(desk: Any, cluster: RayBed) -> None:
    engine = {"kind": "ray", "address": cluster.address}
    job = write_long_job(desk.folder, agents={"join_timeout_s": 120.0}, engine=engine)
    command = [sys.executable, COTERIE, "train", str(job), "--runs", str(desk.runs)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    finished = desk.finish(cluster.bed.run(HEAD, command, cluster.env, **pipes))
    assert finished.code == 0, finished.out + finished.err
    check_timed_run(desk.runs / "small", delivered_loss(desk.folder))
