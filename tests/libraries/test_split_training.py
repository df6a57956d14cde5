"""A split model ends with the weights of a run on one device, also if agents are lost."""

from __future__ import annotations

import asyncio
import os
import signal
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cluster.workers.measure import AgentService
from coterie.cluster.workers.wire import Message
from coterie.cluster.workers.worker import StageContext
from coterie.config.job import dump_job
from coterie.errors import CoterieError
from coterie.launch.result import RunResult
from coterie.launch.start import choose_trainer
from coterie.machine.compute import precision
from coterie.machine.compute.memory_limit import own_limit_bytes
from coterie.machine.processes.child_process import EXIT_INTERRUPTED
from coterie.model_split import max_in_flight
from coterie.runs.log.event_log import StoredEvents
from coterie.runs.recorder import RunRecorder
from coterie.split.planning.plan import NotEnoughMemory, plan_split
from coterie.split.run.choice import is_split
from coterie.split.run.whole_model import check_memory_limit
from coterie.split.shards.causal_lm import CausalShard
from coterie.split.training import compression
from tests.split.threads import SLOW, coordinate_here
from tests.support import schedulers as deployed
from tests.support.deployments import run_deploy
from tests.support.llm.chats import byte_tokenizer, transformers
from tests.support.llm.split_training import (
    ONE_CYCLE,
    SCHEDULERS,
    assert_same_run,
    events_of,
    job_of,
    train,
)
from tests.support.llm.split_training import root as root
from tests.support.llm.split_training import threads as threads
from tests.support.refusals import refusal

LORA = {"lora": {"rank": 2, "dropout": 0.2, "modules": ["q_proj", "down_proj"]}}


@pytest.fixture(scope="module")
def on_one_device(root):
    return train(root)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_stages", "num_agents", "strategy"),
    [(3, 3, "a pipeline of 3 stages"), (2, 4, "2 pipelines of 2 stages")],
)
def test_a_split_trains_like_one_device(
    root, threads, on_one_device, num_stages, num_agents, strategy
):
    result = train(root, {"stages": num_stages}, agents=num_agents)
    assert result.summary["strategy"] == strategy
    assert_same_run(result, on_one_device)
    assert len(events_of(result, "peak_memory")) == num_agents + 1
    assert not events_of(result, "compression")


@pytest.mark.slow
def test_a_split_adapter_trains_like_one_device(root, threads):
    split = train(root, {"lora": 2, "stages": 2}, seed=5)
    assert_same_run(split, train(root, {"lora": 2}, seed=5))


def test_the_first_stage_runs_ahead_as_far_as_its_memory_was_planned(root, threads):
    result = train(root, {"stages": 2, **LORA}, until={"steps": 1})
    first = events_of(result, "decision")[0]["chosen"]["split"]["pipelines"][0][0]["agent"]
    changes = [{"forward": 1, "backward": -1}.get(c, 0) for n, c in threads.calls if n == first]
    assert 1 < torch.tensor(changes).cumsum(0).max() <= max_in_flight(1)


@pytest.mark.slow
def test_parameter_groups_and_a_scheduler_by_epoch_survive_a_loss(root, threads):
    (root / "split_groups.py").write_text(
        "import torch\n"
        "def create(ps):\n"
        "    groups = [{'params': ps[:5], 'lr': 0.03}, {'params': ps[5:]}]\n"
        "    return torch.optim.Adagrad(groups, lr=0.01, lr_decay=0.5, eps=1e-3)\n"
    )
    scheduler = {"call": f"{SCHEDULERS}:ExponentialLR", "with": {"gamma": 0.5}}
    keys = {"optimizer": "split_groups:create", "scheduler": scheduler}
    threads.faults["step", 7] = threads.kill
    assert_same_run(train(root, {"stages": 2}, **keys), train(root, **keys))


@pytest.mark.slow
def test_losses_in_every_phase_change_nothing_even_with_dropout(root, threads):
    undisturbed = train(root, {"stages": 1, **LORA})
    threads.counts.clear()
    moments = [("load", 2), ("step", 4), ("read", 2), ("loss", 42), ("write", 1)]
    threads.faults = dict.fromkeys(moments[:3], threads.add) | dict.fromkeys(
        moments[3:], threads.kill
    )
    result = train(root, {"stages": 3, **LORA})
    assert result.summary["kills_survived"] == len(moments)
    assert_same_run(result, undisturbed)


def run_out_of_memory(monkeypatch, fits):
    run_blocks = CausalShard.run_blocks

    def limited(shard, hidden, positions, **options):
        if shard.model.training and not fits(options["recomputes"], options["example_lengths"]):
            raise torch.OutOfMemoryError("CUDA out of memory.")
        return run_blocks(shard, hidden, positions, **options)

    monkeypatch.setattr(CausalShard, "run_blocks", limited)


@pytest.mark.slow
def test_a_stage_that_runs_out_of_memory_repeats_the_steps_with_less(
    root, threads, on_one_device, monkeypatch
):
    threads.machine = replace(SLOW, read_bytes_per_s=1e3)  # It prefers large micro-batches.

    def fits(recomputes, lengths):
        return threads.counts["step"] < 2 or (recomputes and len(lengths) == 1)

    run_out_of_memory(monkeypatch, fits)
    result = train(root, {"stages": 2})
    assert_same_run(result, on_one_device)
    first, *_, last = (e["text"] for e in events_of(result, "warning") if "ran out" in e["text"])
    assert "recompute activations" in first
    assert "micro-batches have one sample" in last


def test_a_split_stops_if_one_example_does_not_fit(root, threads, monkeypatch):
    run_out_of_memory(monkeypatch, lambda *_: False)
    result = train(root, {"stages": 2})
    assert result.exit_code != 0
    assert "even with recomputation and one sample" in str(result.summary)


def test_a_split_without_invitation_stops_if_no_smaller_plan_fits(root, threads, monkeypatch):
    def plan_once(size, work, machines, num_stages, previous):
        if previous is not None:
            raise NotEnoughMemory("No plan fits.")
        return plan_split(size, work, machines, num_stages, previous)

    monkeypatch.setattr("coterie.split.training.placement.plan_split", plan_once)
    run_out_of_memory(monkeypatch, lambda *_: threads.counts["step"] < 2)
    result = train(root, {"stages": 2})
    assert result.exit_code != 0
    assert "No plan fits." in str(result.summary)


def test_training_waits_for_memory_and_uses_agents_that_join(root, threads, on_one_device):
    def show(event):
        if event["kind"] == "waiting" and not event["over"]:
            asyncio.get_running_loop().call_soon(threads.add, "large")

    threads.faults["step", 2] = lambda name: threads.add(name, memory_bytes=10**6)
    threads.faults["step", 4] = lambda name: threads.add("fast", flops_per_s=1e8)
    result = train(root, {"stages": 1}, show=show)
    assert "of memory is missing" in events_of(result, "waiting")[0]["text"]
    causes = [event["cause"] for event in events_of(result, "decision")]
    assert causes == ["first plan", "agent-0 was lost", "fast joined"]
    assert_same_run(result, on_one_device)


def test_a_run_that_is_stopped_without_agents_resumes_from_its_snapshot(
    root, threads, on_one_device, monkeypatch
):
    def stop_without_agents(run):
        run.is_interrupted = bool(threads.counts and not threads.workers.agents)

    threads.faults["step", 4] = threads.kill
    with monkeypatch.context() as patch:
        patch.setattr(RunRecorder, "poll_requests", stop_without_agents)
        stopped = train(root, {"stages": 1})
    assert stopped.exit_code == EXIT_INTERRUPTED
    assert [event["step"] for event in events_of(stopped, "checkpoint")] == [2]
    assert_same_run(train(root, {"stages": 2}, stopped.folder), on_one_device)


@pytest.mark.slow
def test_a_run_resumes_from_one_device_on_a_split_and_back(root, threads, on_one_device):
    folder = train(root, until={"steps": 1}).folder
    train(root, {"stages": 3}, folder, until={"steps": 3})
    assert_same_run(train(root, resume=folder), on_one_device)


@pytest.mark.slow
@pytest.mark.parametrize(("tolerance", "codec"), [(0.002, "int8"), (-1.0, "exact")])
def test_slow_links_compress_unless_the_loss_changes(
    root, threads, on_one_device, monkeypatch, tolerance, codec
):
    monkeypatch.setattr(compression, "MAX_LOSS_CHANGE", tolerance)
    threads.machine = replace(SLOW, link_bytes_per_s=100.0)
    result = train(root, {"stages": 2, "precision": "auto"})
    assert [event["codec"] for event in events_of(result, "compression")] == [codec, codec]
    assert result.summary["metrics"] == pytest.approx(on_one_device.summary["metrics"], rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("relative_time", "variable", "dtype"),
    [(0.3, "", torch.bfloat16), (20.0, "", torch.float32), (20.0, "bfloat16", torch.bfloat16)],
)
def test_stages_on_a_cpu_choose_the_precision_of_a_whole_model(
    root, threads, monkeypatch, relative_time, variable, dtype
):
    monkeypatch.setattr(precision, "relative_time", lambda *_: relative_time)
    monkeypatch.setenv(precision.PRECISION_VARIABLE, variable)
    computed = set()

    def record(module, inputs, output):
        if isinstance(module, torch.nn.Linear) and output.requires_grad and module.training:
            computed.add(output.dtype)

    with torch.nn.modules.module.register_module_forward_hook(record):
        result = train(root, {"stages": 2, "precision": "auto"}, until={"steps": 1})
    assert (result.exit_code, computed) == (0, {dtype})
    agent = AgentService(StageContext(offer={"service": "train"}))
    assert agent.measure(Message({})).values["cpu_bits"] == 8 * dtype.itemsize


def test_a_failing_scheduler_leaves_a_checkpoint(root, threads):
    scheduler = {**ONE_CYCLE, "with": {"max_lr": 0.01, "total_steps": 2}}
    error = train(root, {"stages": 1}, scheduler=scheduler).summary["error"]
    assert error.startswith("The scheduler failed")
    assert error.endswith("step-2.")


def test_a_diverging_run_fails(root, threads):
    optimizer = {"call": "torch.optim:SGD", "with": {"lr": 1e30}}
    result = train(root, {"stages": 2}, optimizer=optimizer, scheduler=None)
    assert result.exit_code != 0
    assert "at step 2. Lower the learning rate" in result.summary["error"]


@pytest.mark.parametrize(
    ("task", "keys", "message"),
    [
        ({"stages": 2}, {"agents": 1}, "2 stages need 2 agents"),
        ({"bits": 8}, {}, "frozen weights"),
        ({"stages": 2}, {"optimizer": "torch.optim:LBFGS"}, "LBFGS cannot train a split model"),
        ({"stages": 2}, {}, "does not fit on 2 agents"),
    ],
)
def test_a_refused_job_leaves_no_folder(root, threads, task, keys, message):
    threads.machine = replace(SLOW, memory_bytes=10**6)
    with pytest.raises(CoterieError, match=message):
        train(root, task, name="refused", **keys)
    assert not (root / "runs" / "refused").exists()


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"strategy": "diloco(4)"}, refusal("split/strategy")),
        ({"deterministic": True, "strategy": "all-reduce"}, refusal("split/deterministic")),
        ({"agents": 2, "baselines": ["solo"]}, refusal("split/baselines")),
        ({"agents": {"local": 2, "spares": 1}}, refusal("split/agents.spares")),
        ({"agents": {"local": 2, "use_all": True}}, refusal("split/agents.use_all")),
    ],
)
def test_keys_that_a_split_cannot_honour_are_refused(root, keys, message):
    with pytest.raises(CoterieError, match=message):
        is_split(job_of(root, {"stages": 1}, **keys))


def test_an_agent_refuses_a_whole_model_that_exceeds_its_limit(root):
    check_memory_limit(job_of(root), 2 * 10**9)
    with pytest.raises(CoterieError, match=r"start the run with --memory 0\.1GB"):
        check_memory_limit(job_of(root), 10**8)


def test_only_a_model_that_does_not_fit_is_split_by_default(root):
    assert not is_split(job_of(root, agents=2))
    assert not is_split(job_of(root, agents={"local": 1, "memory": "2GB"}))
    assert is_split(job_of(root, agents={"local": 2, "memory": "100MB"}))


def test_a_whole_model_in_this_process_has_the_memory_limit(root):
    limits, agents = set(), {"local": 1, "memory": "2GB"}
    train(root, show=lambda _: limits.add(own_limit_bytes()), agents=agents, until={"steps": 1})
    assert (limits, own_limit_bytes()) == ({2 * 10**9}, None)


@pytest.mark.slow
def test_finetune_never_loads_a_whole_model_that_has_no_room(root, threads, monkeypatch):
    monkeypatch.chdir(root)
    monkeypatch.setattr("coterie.launch.split_delivery.free_bytes", lambda device: 0)
    monkeypatch.setattr(
        transformers.AutoModelForCausalLM, "from_pretrained", lambda *_, **__: pytest.fail("loaded")
    )
    command = "finetune base chats.jsonl --agents 2 --stages 2 --bits 16 --steps 1 --name big"
    result = CliRunner().invoke(app, command.split())
    assert result.exit_code == 0, result.output
    assert f"coterie serve {Path('runs/big')} --agents 2 --bits 16" in result.output
    explained = " ".join(CliRunner().invoke(app, ["explain", "big"]).output.split())
    assert "train as a pipeline of 2 stages" in explained
    assert "in 16 bits" in explained
    assert explained.count(" used up to ") == 3


@pytest.mark.processes
@pytest.mark.slow
def test_a_killed_process_changes_nothing(root, on_one_device, monkeypatch):
    monkeypatch.setattr(choose_trainer, "supervise_run", coordinate_here)  # It waits for `show`.
    pids = {}

    def show(event):
        if "pid" in event:
            pids[event["member"]] = event["pid"]
        if event["kind"] == "epoch" and event["data_epoch"] == 0:
            os.kill(pids["agent-1"], signal.SIGKILL)

    result = train(root, {"stages": 2}, show=show)
    assert result.summary["kills_survived"] == 1
    assert_same_run(result, on_one_device)


@pytest.mark.slow
def test_a_deployment_is_sized_for_a_shard_without_any_weights(root, tmp_path):
    byte_tokenizer(None).save_pretrained(tmp_path / "7b")
    transformers.LlamaConfig(dtype="bfloat16").save_pretrained(tmp_path / "7b")
    job = job_of(root, {"model": str(tmp_path / "7b"), "lora": 2, "stages": 8})
    (path := tmp_path / "job.yaml").write_text(dump_job(job))
    assert "task.model" in run_deploy("kubernetes", path, "--out", tmp_path / "out").output
    objects = deployed.manifests_of(path, tmp_path / "out", "--code=volume:code", "--data=image")
    model_bytes = 13.5e9
    assert 1 / 8 < deployed.requested_bytes(objects["Deployment/run-agent"]) / model_bytes < 1 / 2
    assert deployed.requested_bytes(objects["Job/run-coordinator"]) < model_bytes


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.cold  # The peak memory of a copy says nothing about that of a pod.
def test_generated_commands_train_like_one_device(root, on_one_device, tmp_path):
    (root / "job.yaml").write_text(dump_job(job_of(root, {"stages": 2})))
    folder = deployed.train_with_kubernetes(root / "job.yaml", tmp_path)
    *_, summary, _ = StoredEvents(folder / "events.jsonl")
    assert_same_run(RunResult(folder, 0, summary), on_one_device)
