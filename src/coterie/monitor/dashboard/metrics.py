"""Exports the figures of runs in the Prometheus text format."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from prometheus_client import Metric, generate_latest
from prometheus_client.registry import Collector

from coterie.monitor.dashboard import view
from coterie.monitor.dashboard.digest import Digest
from coterie.runs.log.event_text import number_of

MEDIA_TYPE = "text/plain; version=0.0.4"
METRICS = {  # Each name gets the prefix `coterie_`. Names that end in _total are counters.
    "run_state": "1 for the state that the run is in.",
    "run_steps": "Optimizer steps. The count goes back when a run resumes from a checkpoint.",
    "run_epochs": "Finished epochs.",
    "run_progress_ratio": "The fraction of the run that is done.",
    "run_loss": "The mean training loss of the latest steps.",
    "run_score": "The latest value of each metric on the test data.",
    "run_samples_per_second": "Recent speed of all agents together.",
    "run_decisions_total": "Plans that were made.",
    "run_checkpoint_timestamp_seconds": "When the latest checkpoint was written.",
    "agent_up": "1 while the agent is connected.",
    "agent_straggler": "1 while others wait for the agent.",
    "agent_samples_per_second": "The agent's recent speed, including waiting time.",
    "agent_share_ratio": "The agent's fraction of each batch.",
    "agent_ideal_share_ratio": "The fraction with which all agents would finish together.",
    "agent_memory_bytes": "The resident memory of the agent's process.",
    "agent_samples_total": "Samples that the agent has trained on.",
    "agent_compute_seconds_total": "Time that the agent has spent computing.",
    "agent_exchange_seconds_total": "Time that the agent has spent synchronising or waiting.",
    "agent_failures_total": "How often the agent was lost or stopped responding.",
}

Sample = tuple[str, dict[str, str], float | None]  # name, labels, value
Runs = Mapping[str, tuple[str, Digest]]  # state and digest, by name


def exposition(runs: Runs) -> bytes:
    """Return the response to a scrape. Unknown values are left out.

    >>> b'coterie_run_state{run="a",state="done"} 1.0' in exposition({"a": ("done", Digest())})
    True
    """
    return generate_latest(_RunCollector(runs))


@dataclass(frozen=True)
class _RunCollector(Collector):
    runs: Runs

    def collect(self) -> Iterator[Metric]:
        families = {name: _family(f"coterie_{name}", text) for name, text in METRICS.items()}
        for run, (state, digest) in self.runs.items():
            samples = (*_run_samples(state, digest), *_agent_samples(state == "running", digest))
            for name, labels, value in samples:
                if value is not None:
                    families[name].add_sample(f"coterie_{name}", {"run": run, **labels}, value)
        yield from families.values()


def _family(name: str, text: str) -> Metric:
    return Metric(
        name.removesuffix("_total"), text, "counter" if name.endswith("_total") else "gauge"
    )


def _run_samples(state: str, digest: Digest) -> Iterator[Sample]:
    summary = view.summary(digest)
    checkpoint = digest.latest.get("checkpoint", {})
    yield from (("run_state", {"state": each}, each == state) for each in view.STATES)
    yield from (
        ("run_score", {"metric": name}, math.nan if v is None else v)
        for name, v in summary["metrics"].items()
    )
    yield "run_steps", {}, summary["step"]
    yield "run_epochs", {}, summary["epochs"]
    yield "run_progress_ratio", {}, summary["fraction"]
    yield "run_loss", {}, summary["loss"]
    yield "run_samples_per_second", {}, summary["per_s"] if state == "running" else None
    yield "run_decisions_total", {}, digest.totals.get("decisions", 0)
    yield "run_checkpoint_timestamp_seconds", {}, number_of(checkpoint, "time_s")


def _agent_samples(is_running: bool, digest: Digest) -> Iterator[Sample]:
    for name, row in view.agents(digest).items():
        agent = digest.agents[name]
        labels = {"agent": name}
        yield "agent_failures_total", labels, agent.num_lost
        if agent.compute_s:
            yield "agent_samples_total", labels, agent.num_samples
            yield "agent_compute_seconds_total", labels, agent.compute_s
            yield "agent_exchange_seconds_total", labels, agent.exchange_s
        if is_running and agent.state != "ended":
            yield "agent_up", labels, not agent.is_absent
            yield "agent_straggler", labels, row["is_straggler"]
            yield "agent_samples_per_second", labels, row["per_s"]
            yield "agent_share_ratio", labels, row["share"]
            yield "agent_ideal_share_ratio", labels, row["ideal_share"]
            yield "agent_memory_bytes", labels, row["memory_bytes"]
