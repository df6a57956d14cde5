"""`coterie plan` and `coterie simulate`: what is built, refused and written."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from coterie.config.cluster import Cluster, ClusterLinks, LinkSpec, MachineSpec, load_cluster
from coterie.config.job import Job, load_job, parse_job
from coterie.engines.simulation import plan_and_simulate
from coterie.engines.simulation.plan_and_simulate import (
    parse_kill,
    plan,
    plan_several,
    simulate,
)
from coterie.errors import JobError
from coterie.planner.explain import explain
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.folder.requests import send_request
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import read
from coterie.training.learner import ModelLearner

EXAMPLES = Path(__file__).parents[3] / "examples"


def job(*overrides: str) -> Job:
    small = ("task.model.with.num_hidden=8", "until={epochs: 2}", *overrides)
    return load_job(EXAMPLES / "01_digits" / "job.yaml", small)


@pytest.fixture
def cluster() -> Cluster:
    return load_cluster(EXAMPLES / "03_cluster" / "cluster.yaml")


@pytest.fixture
def shown() -> list[Mapping[str, Any]]:
    return []


def test_a_job_that_the_cluster_file_describes_is_planned_without_its_code(
    cluster: Cluster,
) -> None:
    absent = job("task.model={call: absent_task:network}")
    assert plan(absent, cluster).decision.world.num_train == 1347
    unknown = cluster.task.model_copy(update={"samples": None})
    with pytest.raises(JobError, match="absent_task"):
        plan(absent, cluster.model_copy(update={"task": unknown}))


def test_a_strategy_that_names_parameters_is_planned_with_them(cluster: Cluster) -> None:
    named = job('strategy=chain(Only("0.*"), Reduce())')
    assert plan(named, cluster).decision.chosen.strategy == "chain(Only('0.*'), Reduce())"
    with pytest.raises(JobError, match="matches no parameter"):
        plan(job('strategy=chain(Only("trunk.*"), Reduce())'), cluster)


def test_a_job_may_use_the_names_of_the_clusters_machines(cluster: Cluster) -> None:
    tasks = {name: {"model": "m:head"} for name in ("one", "two")}
    place = {"one": ["laptop-1"], "two": ["desktop"]}
    parts = {"trunk": "m:trunk", "train": "m:train", "test": "m:test"}
    task = {**parts, "tasks": tasks, "place": place}
    data = job().model_dump(by_alias=True, mode="json")
    named = parse_job({**data, "agents": {"local": 0, "remote": 2}, "task": task})
    assert plan_and_simulate.on_all_machines(named, cluster).task.place == place


def test_a_batch_that_is_larger_than_the_data_is_refused(cluster: Cluster) -> None:
    with pytest.raises(JobError, match="2,000 is larger than the training set of 1,347 samples"):
        plan(job("batch=2000"), cluster)


@pytest.mark.slow
def test_a_measured_step_replaces_the_described_one(cluster: Cluster) -> None:
    load = plan_and_simulate.measure(job("batch=64"))
    assert load.per_sample_s > 0
    devices = {device.name: device for device in plan(job(), cluster, load).decision.world.devices}
    assert devices["laptop-1"].per_sample_s == load.per_sample_s
    assert devices["pi-1"].per_sample_s == pytest.approx(5 * load.per_sample_s)
    assert devices["desktop"].per_sample_s == 0.0004  # as described


@pytest.mark.slow
def test_a_requested_pipeline_is_priced_by_its_stages(
    shown: list[Mapping[str, Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ModelLearner, "scratch_copy", lambda mine: ModelLearner(mine.setup))
    pc = MachineSpec(name="pc", count=2, overhead_ms=1, per_sample_ms=1)
    pair = Cluster(
        machines=[pc], links=ClusterLinks(default=LinkSpec(mbit_per_s=1000, latency_ms=200))
    )
    asked = job('strategy=pipeline(4, ("2",))', "until={steps: 8}")
    planned = plan(asked, pair).decision
    assert planned.chosen.round_s > 4 * 2 * 0.2  # there and back over the link, at each step
    assert plan(asked, pair, plan_and_simulate.measure(asked)).decision.world.chain
    simulate(asked, pair, tmp_path, shown.append)
    (begun,) = [event for event in shown if event["kind"] == "decision"]
    assert begun["chosen"]["round_s"] == pytest.approx(planned.chosen.round_s, rel=0.5)


def test_a_simulated_run_writes_a_normal_run_folder(
    cluster: Cluster, shown: list[Mapping[str, Any]], tmp_path: Path
) -> None:
    kills = [("laptop-2", 0.4)]
    code, figures = simulate(job(), cluster, tmp_path, shown.append, kills)
    events = read(tmp_path / "digits" / "events.jsonl")
    assert (code, figures["kills_survived"], figures["samples_lost"]) == (0, 1, 0)
    assert events == shown
    assert audit(events).epochs == (0, 1)
    assert [decision["number"] for decision in explain(events)] == [1, 2]
    assert [event["time_s"] for event in events] == sorted(event["time_s"] for event in events)
    assert load_job(tmp_path / "digits" / "job.yaml").agents.num_requested == cluster.num_machines
    point = checkpoint.load(tmp_path / "digits")  # which a real run can go on from
    assert (point.step, figures["checkpoint"]) == (22, str(tmp_path / "digits/checkpoints/step-22"))
    assert {"model.safetensors", "state/desktop.safetensors"} <= point.files.keys()
    _, second = simulate(job("until={steps: 1}"), cluster, tmp_path, shown.append)
    assert second["folder"].endswith("digits-2")


def test_a_kill_after_the_end_is_reported(
    cluster: Cluster, shown: list[Mapping[str, Any]], tmp_path: Path
) -> None:
    simulate(job("until={steps: 2}"), cluster, tmp_path, shown.append, [("laptop-2", 1e5)])
    (warning,) = [event["text"] for event in shown if event["kind"] == "warning"]
    assert "laptop-2 was not killed at 100,000 s, because the run ended after" in warning


def test_a_failed_run_has_a_reason(
    cluster: Cluster, shown: list[Mapping[str, Any]], tmp_path: Path
) -> None:
    alone = cluster.model_copy(update={"machines": cluster.machines[:1]})
    kills = [("desktop", 0.2)]
    code, figures = simulate(job("until={epochs: 9}"), alone, tmp_path, shown.append, kills)
    assert code == 1
    assert "All agents that had the trained model have failed" in figures["error"]


def test_a_checkpoint_of_a_large_cluster_holds_the_states_of_the_first_machines() -> None:
    files = {f"state/pi-{number:02}.safetensors": b"" for number in range(30)}
    data = CheckpointData(3, {"model.safetensors": b"w", **files}, {"round": 1})
    kept = plan_and_simulate._with_few_states(data).files
    assert len(kept) == 1 + plan_and_simulate.MAX_SHOWN_MACHINES


@pytest.mark.slow
def test_jobs_that_share_a_cluster_are_planned_without_their_code() -> None:
    cluster = load_cluster(EXAMPLES / "07_two_jobs" / "cluster.yaml")
    narrow = load_job(EXAMPLES / "07_two_jobs" / "narrow.yaml", ["task.model=absent_task:network"])
    allocation = plan_several([job(), narrow], cluster)
    assert [(each.job_name, each.priority) for each in allocation.jobs] == [
        ("digits", 2.0),
        ("narrow", 1.0),
    ]
    assert all(each.machines for each in allocation.jobs)
    with pytest.raises(JobError, match=r"Two jobs are called narrow\. Name each job once"):
        plan_several([narrow, narrow], cluster)
    with pytest.raises(JobError, match="The job narrow is missing from the cluster"):
        plan_several(
            [job(), narrow],
            cluster.model_copy(update={"tasks": {"digits": cluster.tasks["digits"]}}),
        )


@pytest.mark.parametrize(
    ("overrides", "kill", "message"),
    [
        (["batch=4"], (), "batch size 4 is too small for 7 agents"),
        (
            [],
            (("laptop", 1.0),),
            "a machine of the cluster. Name one such as desktop, laptop-1, laptop-2",
        ),
    ],
)
def test_what_cannot_be_simulated_is_refused_and_leaves_no_folder(
    overrides: list[str],
    kill: tuple[tuple[str, float], ...],
    message: str,
    cluster: Cluster,
    tmp_path: Path,
) -> None:
    with pytest.raises(JobError, match=message):
        simulate(job(*overrides), cluster, tmp_path, lambda event: None, kill)
    assert list(tmp_path.iterdir()) == []


def test_more_agents_than_this_memory_holds_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan_and_simulate, "memory_available_bytes", lambda: 10**6)
    with pytest.raises(JobError, match="Simulating 1,000 agents with 1,000 parameters"):
        plan_and_simulate._check_memory(1_000, 1_000)


@pytest.mark.parametrize("text", ["pi", "pi@", "@3", "pi@soon", "pi@-1", f"pi@{math.inf}"])
def test_a_kill_without_a_name_or_a_second_is_refused(text: str) -> None:
    with pytest.raises(JobError, match="--kill takes NAME@SECONDS"):
        parse_kill(text)


def test_a_request_in_the_folder_stops_a_simulation(cluster, tmp_path):
    def show(event):
        if event["kind"] == "committed":
            send_request(tmp_path / "digits", "stop")

    code, figures = simulate(job("until={steps: 200}"), cluster, tmp_path, show)
    assert code == 130
    assert figures["steps"] < 200
    assert Path(figures["checkpoint"]).is_dir()
