"""Generates with a language model that is split among agents in this process."""

import asyncio
import json
import time
from contextlib import asynccontextmanager, contextmanager, nullcontext

import pytest
import torch
import yaml
from safetensors.torch import save_file

from coterie.cluster.workers.connected import Workers, in_process_agent
from coterie.cluster.workers.weights import WeightsService
from coterie.config.language_model import LoraSpec
from coterie.llm.generation import linear
from coterie.llm.generation.engine import Engine
from coterie.llm.generation.request import Request, Sampling
from coterie.llm.models.model import adapter_weights, with_adapter
from coterie.model_split import StageMachine
from coterie.serving.loading.source import Source
from coterie.serving.stages import generation_keeper, generation_service
from coterie.serving.stages.generation_keeper import SplitSettings
from coterie.serving.stages.generation_service import GenerationService
from coterie.split.generation.stage import GenerationStage
from coterie.split.planning import memory
from tests.support.llm.generation import tiny, words

PATIENCE_S = 120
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

    def __init__(self, source, names, memory_bytes=10**9, context_tokens=None):
        self.names, self.memory_bytes = names, memory_bytes
        self.service = GenerationService(Source.find(source), "best", {}, 8, context_tokens)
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
        self.workers, self.soon = Workers(), asyncio.get_running_loop().call_soon_threadsafe
        self._turn = asyncio.Lock()
        for name in self.names:
            self.join(name)
            if self.network:
                await self.workers.routes.measure(self.workers.agents[name])
        yield self.workers

    def join(self, name):
        create = self.network.agent if self.network else in_process_agent
        agent = create(name, {"weights": WeightsService, "generate": GenerationStage})

        async def send(frames, respond=agent.send):
            key = name, json.loads(frames[0])[0].rpartition(".")[2]
            if key[1] != "where":  # The health check asks that once a second.
                self.calls.append(key)
            if (fault := self.faults.pop(key, None)) == "dies":
                self.workers.remove(name)
            if key in self.stuck:
                await asyncio.Future()
            # transformers builds one model at a time in a process.
            async with self._turn if key[1] in ("load", "start") else nullcontext():
                return [b'["out of memory", true]'] if fault else await respond(frames)

        agent.send = send
        self.workers.add(agent, StageMachine(name, self.memory_bytes, 0, 1e9, 1e9))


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
