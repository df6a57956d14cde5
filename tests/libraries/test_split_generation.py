"""A language model on agents generates what it does whole, also when agents come and go."""

import asyncio
import json
import time
from contextlib import asynccontextmanager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial

import pytest
import torch
import yaml
from safetensors.torch import save_file
from typer.testing import CliRunner

from coterie.cli import app as cli
from coterie.config.language_model import LoraSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.errors import CheckpointError, JobError
from coterie.llm.generation import linear
from coterie.llm.generation.engine import Engine
from coterie.llm.generation.request import GenerationError, Request, Sampling
from coterie.llm.models.model import adapter_weights, with_adapter
from coterie.model_split import StageMachine
from coterie.planner.split import memory
from coterie.serving.loading.source import Source
from coterie.serving.stages import generation_keeper, generation_service
from coterie.serving.stages.generation_keeper import SplitSettings
from coterie.serving.stages.generation_service import GenerationService
from coterie.stages.generation.stage import GenerationStage
from coterie.stages.pool import AgentPool, in_process_agent
from coterie.stages.weights import WeightsService
from coterie.stages.wire import Message
from coterie.stages.worker import StageContext
from tests.libraries.test_generation import tiny, words
from tests.stages.network import Network
from tests.support.http_server import serving

openai = pytest.importorskip("openai")

PATIENCE_S = 120
TIGHT_BYTES = 1_900_000  # holds one wide block and the ends, but not two blocks
SHARED = tuple(range(1, 21))
REQUESTS = [
    Request(prompt, sampling, 6, logprobs=1, ignore_eos=True)
    for prompt, sampling in [
        ((*SHARED, 1, 2), Sampling(seed=0)),
        ((3, 4), Sampling(seed=-1, repetition_penalty=2, logit_bias=((3, 2.0),))),
        ((*SHARED, 5), Sampling(temperature=0)),
    ]
]


@pytest.fixture(autouse=True)
def _small(monkeypatch, tmp_path):
    monkeypatch.setattr(generation_keeper, "BATCH_TOKENS", 9)
    monkeypatch.setattr(memory, "PACKED_INPUTS", 1)
    monkeypatch.setattr(linear, "SLICE_VALUES", 1024)
    monkeypatch.setattr(linear, "CHECKED_ROWS", 8)
    monkeypatch.setattr("gc.collect", lambda: None)  # slow beside thousands of tests
    monkeypatch.setattr(generation_service, "check_generation", lambda *_, **__: None)


class Cluster:
    """Agents in this process. `faults` maps an agent and a command to what happens before it."""

    def __init__(self, source, names, memory_bytes=10**9):
        self.names, self.memory_bytes = names, memory_bytes
        self.service = GenerationService(Source.find(source), "best", {}, max_running=8)
        self.engine, self.faults, self.calls = self.service.engine, {}, []
        self.network, self.stuck = None, set()  # With a network, the agents count as joined.

    @contextmanager
    def running(self, follows_run=False, **settings):
        with self.service.running(
            self._open, SplitSettings(**settings), follows_run
        ) as self.keeper:
            yield self

    @asynccontextmanager
    async def _open(self):
        self.pool, self.soon = AgentPool(), asyncio.get_running_loop().call_soon_threadsafe
        self._turn = asyncio.Lock()
        for name in self.names:
            self.join(name)
            if self.network:
                await self.pool.routes.measure(self.pool.agents[name])
        yield self.pool

    def join(self, name):
        create = self.network.agent if self.network else in_process_agent
        agent = create(name, {"weights": WeightsService, "generate": GenerationStage})

        async def send(frames, respond=agent.send):
            self.calls.append(key := (name, json.loads(frames[0])[0].rpartition(".")[2]))
            if (fault := self.faults.pop(key, None)) == "dies":
                self.pool.remove(name)
            if key in self.stuck:
                await asyncio.Future()
            # transformers builds one model at a time in a process.
            async with self._turn if key[1] in ("load", "start") else nullcontext():
                return [b'["out of memory", true]'] if fault else await respond(frames)

        agent.send = send
        self.pool.add(agent, StageMachine(name, self.memory_bytes, 0, 1e9, 1e9))


def saved(folder, kind="llama", **changes):
    tiny(kind, **changes).bfloat16().save_pretrained(folder)
    words().save_pretrained(folder)
    return folder


def save_run(folder, lora, step=1):
    """Write a run with random trained weights, and return the model that they give."""
    task = {"kind": "language_model", "model": "base", "train": "x.jsonl", "lora": lora}
    if not (run := folder / "run").exists():
        saved(folder / "base")
        run.mkdir()
    job = {"name": "run", "root": str(folder), "task": task, "batch": 1, "until": {"steps": 1}}
    (run / "job.yaml").write_text(yaml.safe_dump({**job, "optimizer": "torch.optim:SGD"}))
    (run / "events.jsonl").touch()
    model = with_adapter(tiny(), LoraSpec(rank=lora)) if lora else tiny()
    torch.manual_seed(step)
    weights = {n: p.data.add_(0.1 * torch.randn_like(p)) for n, p in adapter_weights(model).items()}
    save_file(weights, run / "new")
    (run / "new").replace(run / "best.safetensors")
    return model


def generate(engine, requests=REQUESTS, on_step=lambda outputs: None):
    outputs = {engine.add(request): [] for request in requests}
    deadline_s = time.monotonic() + PATIENCE_S
    while engine.num_requests:
        assert time.monotonic() < deadline_s
        for number, output in engine.step():
            outputs[number].append(output)
        on_step(sum(map(len, outputs.values())))
    return [output for each in outputs.values() for output in each]


def check(found, model, requests=REQUESTS):
    expected = generate(Engine(model, words()), requests)
    assert [(o.token, o.text, o.finish_reason) for o in found] == [
        (o.token, o.text, o.finish_reason) for o in expected
    ]
    assert [o.logprob for o in found] == pytest.approx([o.logprob for o in expected], abs=3e-4)


def in_turn(*actions):
    """Return a step callback that performs each action once, when its condition holds."""
    remaining = list(actions)

    def on_step(num_tokens):
        if remaining and remaining[0][0](num_tokens):
            remaining.pop(0)[1]()

    return on_step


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

    def open_pool():
        tasks.append(asyncio.create_task(end_slowly()))
        return cluster._open()

    cluster = Cluster(saved(tmp_path), "a", memory_bytes=1)
    with (
        pytest.raises(JobError, match="memory is missing"),
        cluster.service.running(open_pool, SplitSettings()),
    ):
        pass
    assert not crashes
    assert tasks[0].cancelled()


def test_an_agent_runs_no_remote_code_that_its_job_does_not_name():
    source = ModelSource("some/model", trust_remote_code=True)
    with pytest.raises(JobError, match="code"):
        GenerationStage(StageContext()).load(Message({"source": source.to_json()}))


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
        cluster.soon(cluster.pool.remove, "b")
        while not cluster.engine.outage:
            time.sleep(0.01)
        with pytest.raises(openai.InternalServerError, match=r"503.*memory is missing"):
            client.completions.create(**options)


@pytest.mark.processes
@pytest.mark.long
def test_the_chat_command_runs_a_lora_run_on_agent_processes(tmp_path):
    save_run(tmp_path, 2)
    command = ["chat", str(tmp_path / "run"), "w2", "--json", "--max-tokens", "8"]
    split = CliRunner().invoke(cli, [*command, "--stages", "2", "--memory", "1GB"])
    assert split.exit_code == 0, split.output
    assert json.loads(split.stdout)["response"]
    assert split.stdout == CliRunner().invoke(cli, command).stdout
