"""A language model on agents generates what it does whole, also when agents come and go."""

import asyncio
import json
import time
from dataclasses import replace
from functools import partial

import pytest
from typer.testing import CliRunner

from coterie.cli import app as cli
from coterie.cluster.workers.wire import Message
from coterie.cluster.workers.worker import StageContext
from coterie.data.pretrained.weights import ModelSource
from coterie.errors import CheckpointError, JobError
from coterie.llm.generation.request import GenerationError, Request, Sampling
from coterie.serving.stages import frozen_stages
from coterie.serving.stages.generation_keeper import SplitSettings
from coterie.split.generation.stage import GenerationStage
from coterie.split.planning import memory
from tests.split.network import Network
from tests.support.http_server import serving, wait_until
from tests.support.llm.generation import tiny
from tests.support.llm.split_generation import (
    REQUESTS,
    SHARED,
    Cluster,
    check,
    generate,
    in_turn,
    save_run,
    saved,
)
from tests.support.llm.split_generation import _small as _small

openai = pytest.importorskip("openai")

TIGHT_BYTES = 1_900_000  # holds one wide block and the ends, but not two blocks


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    ["llama", "qwen3", "mistral", "gemma3_text", "gpt2", "qwen3_moe", "gemma2", "bloom", "mamba"],
)
def test_stages_generate_as_the_whole_model(tmp_path, kind):
    with Cluster(saved(tmp_path, kind), "abc").running(num_stages=3) as cluster:
        check(generate(cluster.engine), tiny(kind))
        turns = [[replace(REQUESTS[0], prompt=SHARED * 3 + end)] for end in [(1, 2), (3,) * 9]]
        check(generate(cluster.engine, turns[0]), tiny(kind), turns[0])
        check(again := generate(cluster.engine, turns[1]), tiny(kind), turns[1])
    assert again[0].num_cached_tokens in (16, 48)  # A sliding window returns to a snapshot.


def test_a_frozen_stage_makes_the_engine_unready_until_the_others_have_taken_over(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(frozen_stages, "CHECK_S", 0.01)
    with Cluster(saved(tmp_path), "ab").running(num_stages=2) as cluster:
        states = []
        cluster.keeper.on_state = lambda: states.append(cluster.engine.is_ready)
        wait_until(lambda: states[-1:] == [True])
        cluster.stuck.add(("b", "where"))
        wait_until(lambda: cluster.workers.agents["b"].is_frozen and not states[-1])
        cluster.soon(cluster.join, "c")
        cluster.soon(cluster.workers.remove, "b")
        wait_until(lambda: states[-1])
        check(generate(cluster.engine), tiny())


def test_batches_overlap_and_a_token_costs_one_call_per_stage(tmp_path):
    with Cluster(saved(tmp_path), "ab").running(num_stages=2) as cluster:
        first, last = (stage.agent for stage in cluster.keeper.plan.stages)
        cluster.calls.clear()
        generate(cluster.engine, REQUESTS[1:2])
        assert cluster.calls == [(last, "embed"), *[(first, "forward"), (last, "forward")] * 6]
        for _ in range(2):
            cluster.engine.add(REQUESTS[1])
        cluster.engine.step()
        assert [each.num_sent for each in cluster.engine._replicas.values()] == [6 + 2]


def test_responses_that_fill_the_context_survive_preemption(tmp_path):
    requests = [
        Request((n,) * 124, Sampling(seed=n), logprobs=0, ignore_eos=True) for n in (1, 2, 3)
    ]
    size = {"max_position_embeddings": 136}
    with Cluster(saved(tmp_path, "gpt2", **size), "ab").running(num_stages=2) as cluster:
        (pipeline,) = cluster.engine.pipelines
        pipeline.cache_tokens, pipeline.batch_tokens = 384, 256
        check(generate(cluster.engine, requests), tiny("gpt2", **size), requests)


@pytest.mark.slow
@pytest.mark.parametrize("victim", [0, -1])
def test_responses_continue_on_the_survivors(tmp_path, victim):
    with Cluster(saved(tmp_path), "abc").running(num_stages=3) as cluster:
        fault = {(cluster.keeper.plan.stages[victim].agent, "forward"): "dies"}
        on_step = in_turn((lambda num: num >= 4, lambda: cluster.faults.update(fault)))
        check(generate(cluster.engine, on_step=on_step), tiny())
        assert len(cluster.keeper.plan.stages) == 2


def test_joined_stages_generate_alike_when_their_direct_links_break(tmp_path):
    cluster, plans = Cluster(saved(tmp_path), "abc"), []
    cluster.network = network = Network()
    with cluster.running(num_stages=3, on_plan=plans.append):
        block = partial(cluster.soon, network.blocked.update, network.direct_bytes)
        check(generate(cluster.engine, on_step=in_turn((lambda num: num >= 4, block))), tiny())
    assert len(plans[0].direct_pairs) == len(network.direct_bytes) == 2
    assert len(network.relayed_bytes) == 2
    assert [command for _, command in cluster.calls].count("load") == 3


@pytest.mark.slow
def test_a_newcomer_that_is_slow_to_get_its_weights_stalls_nobody(tmp_path):
    with Cluster(saved(tmp_path), "ab").running(num_stages=2) as cluster:
        cluster.stuck.update({("c", "missing"), ("d", "missing")})
        cluster.soon(lambda: [cluster.join(name) for name in "cd"])
        while not cluster.stuck & {*cluster.calls}:
            cluster.engine.step()
        check(generate(cluster.engine), tiny())
        cluster.stuck.clear()
        cluster.faults["a", "forward"] = "dies"
        check(generate(cluster.engine), tiny())


def test_replicas_of_a_split_share_the_requests_and_replace_each_other(tmp_path):
    with Cluster(saved(tmp_path), "abcd").running(num_stages=2) as cluster:
        generate(cluster.engine)
        assert {name for name, command in cluster.calls if command == "forward"} == set("abcd")
        cluster.faults["a", "forward"] = "dies"
        check(generate(cluster.engine), tiny())
        assert not cluster.faults


@pytest.mark.slow
def test_too_few_survivors_wait_and_name_the_missing_memory(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(memory, "RUNTIME_BYTES", 0)
    folder = saved(tmp_path, intermediate_size=4096)
    with (
        pytest.raises(JobError, match="memory is missing"),
        Cluster(folder, "a", TIGHT_BYTES).running(),
    ):
        pass
    with Cluster(folder, "ab", TIGHT_BYTES).running() as cluster:
        on_step = in_turn(
            (lambda num: num >= 4, lambda: cluster.faults.update({("a", "forward"): "dies"})),
            (lambda _: cluster.engine.outage, lambda: cluster.soon(cluster.join, "c")),
        )
        check(generate(cluster.engine, on_step=on_step), tiny(intermediate_size=4096))
        assert not cluster.engine.outage
    assert "memory is missing" in caplog.text


def test_a_response_that_outgrows_a_smaller_cache_waits_for_a_larger_one(tmp_path, caplog):
    with Cluster(saved(tmp_path), "ab").running(num_stages=2) as cluster:
        cluster.engine.pipelines[0].cache_tokens = 24
        on_step = in_turn(
            (lambda _: "cache only 24" in caplog.text, lambda: cluster.soon(cluster.join, "c"))
        )
        check(generate(cluster.engine, on_step=on_step), tiny())
    assert "cache only 24" in caplog.text


def test_a_failed_batch_ends_only_the_running_requests(tmp_path):
    with Cluster(saved(tmp_path), "ab").running(num_stages=2) as cluster:
        cluster.faults["a", "forward"] = "fails"
        with pytest.raises(GenerationError, match="out of memory"):
            cluster.engine.generate(REQUESTS)
        check(generate(cluster.engine), tiny())


@pytest.mark.slow
@pytest.mark.parametrize("lora", [2, None])
def test_a_run_switches_to_newer_weights_between_responses(tmp_path, lora):
    old = save_run(tmp_path, lora)
    with Cluster(tmp_path / "run", "ab").running(num_stages=2) as cluster:
        new = save_run(tmp_path, lora, step=2)
        weights = replace(cluster.service._newer.open_newest(), version="2")
        on_step = in_turn((lambda num: num, lambda: cluster.soon(cluster.keeper.use, weights)))
        check(generate(cluster.engine, on_step=on_step), old)
        while cluster.keeper.version != "2":
            cluster.engine.step()
        check(generate(cluster.engine), new)


def test_an_adapter_that_the_job_does_not_describe_is_refused(tmp_path):
    save_run(tmp_path, 2)
    job = tmp_path / "run" / "job.yaml"
    job.write_text(job.read_text().replace("lora: 2", "lora: {rank: 2, modules: [q_proj]}"))
    with pytest.raises(CheckpointError, match="does not fit"):
        Cluster(tmp_path / "run", "ab")


def test_a_failed_start_ends_its_tasks_without_a_traceback(tmp_path, monkeypatch):
    crashes, tasks = [], []
    monkeypatch.setattr("threading.excepthook", crashes.append)

    async def end_slowly():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.2)

    def open_workers():
        tasks.append(asyncio.create_task(end_slowly()))
        return cluster._open()

    cluster = Cluster(saved(tmp_path), "a", memory_bytes=1)
    with (
        pytest.raises(JobError, match="memory is missing"),
        cluster.service.running(open_workers, SplitSettings()),
    ):
        pass
    assert not crashes
    assert tasks[0].cancelled()


def test_an_agent_runs_no_remote_code_that_its_job_does_not_name():
    source = ModelSource("some/model", trust_remote_code=True)
    with pytest.raises(JobError, match="code"):
        GenerationStage(StageContext()).load(Message({"source": source.to_json()}))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_openai_client_streams_across_a_loss_and_is_told_about_an_outage(tmp_path):
    cluster = Cluster(saved(tmp_path / "tiny"), "ab")
    with cluster.running(num_stages=2), serving(cluster.service.model) as (port, _):
        client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="-", max_retries=0)
        options = {"model": "tiny", "prompt": [3, 4], "seed": 1, "logit_bias": {"0": -100}}
        whole = client.completions.create(**options).choices[0].text
        cluster.faults["a", "forward"] = "dies"
        chunks = client.completions.create(**options, stream=True)
        assert "".join(chunk.choices[0].text for chunk in chunks) == whole != ""
        cluster.soon(cluster.workers.remove, "b")
        while not cluster.engine.outage:
            time.sleep(0.01)
        with pytest.raises(openai.InternalServerError, match=r"503.*memory is missing"):
            client.completions.create(**options)


@pytest.mark.processes
@pytest.mark.slow
def test_the_chat_command_runs_a_lora_run_on_agent_processes(tmp_path):
    save_run(tmp_path, 2)
    command = ["chat", str(tmp_path / "run"), "w2", "--json", "--max-tokens", "8"]
    split = CliRunner().invoke(cli, [*command, "--stages", "2", "--memory", "1GB"])
    assert split.exit_code == 0, split.output
    assert json.loads(split.stdout)["response"]
    assert split.stdout == CliRunner().invoke(cli, command).stdout


def test_a_chosen_context_is_planned_and_never_shortened(tmp_path):
    folder = saved(tmp_path, max_position_embeddings=1 << 24)
    with Cluster(folder, "ab", context_tokens=10**5).running(context_tokens=10**5) as cluster:
        assert cluster.service.model.context == (10**5, 1 << 24)
    too_long = Cluster(folder, "ab", context_tokens=1 << 24).running(context_tokens=1 << 24)
    with pytest.raises(JobError, match="--context below"), too_long:
        pass
