"""Machines come and go while a model in stages answers; they are workers in this process."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import nullcontext
from functools import partial

import pytest

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.connected import Workers, in_process_agent
from coterie.errors import JobError
from coterie.serving.http.response import Refusal
from coterie.serving.loading.source import Source
from coterie.serving.replicas.wire import Request, response_from_frames
from coterie.serving.stages import frozen_stages, service, stage
from coterie.serving.stages.outline import MappedWeights, Outline, build_untrained
from coterie.serving.stages.service import PipelineKeeper, StageSettings
from tests.support.served_run import PATH, REQUEST, make_run, save_weights

ONE_LAYER_BYTES = 30  # each takes 16


class Machines:
    """The keeper of a server whose own process is `own`."""

    def __init__(self, source, num_stages, can_grow):
        self.source, self.outline = source, Outline.open(source)
        self.workers, self.changes, self.faults = {}, [], {}
        self.turn = asyncio.Lock()
        settings = StageSettings(self.outline, num_stages, can_grow)
        agents = Workers(on_change=lambda *change: self.changes.append(change))
        self.keeper = PipelineKeeper(agents, settings, self.weights(), lambda *_: None)

    def weights(self):
        return MappedWeights.open(self.source, "best", self.outline.model.module)

    def join(self, *names):
        for name in names:
            agent = in_process_agent(name, {"predict": partial(self.create, name)})
            agent.send, agent.is_local = partial(self.call, name, agent.send), name == "own"
            self.keeper.agents.add(agent)

    def create(self, name, context):
        build = partial(build_untrained, self.source, "")
        self.workers[name] = stage.PredictionStage(context, build)
        return self.workers[name]

    async def call(self, name, respond, frames):
        command = json.loads(frames[0])[0].removeprefix("predict.")
        fault = self.faults.pop((name, command), None)
        if fault == "dies":
            self.keeper.agents.remove(name)
            raise CallLost(name, was_sent=True)
        # torch traces in one thread of a process at a time.
        async with self.turn if command in ("measure", "load") else nullcontext():
            return [json.dumps([fault]).encode()] if fault else await respond(frames)

    async def pipelines(self, num):
        while len(self.keeper.router.routing.loads) != num:
            await asyncio.sleep(0.001)
        return sorted(sorted(name.split("+")) for name in self.keeper.router.routing.loads)

    async def infer(self):
        request = Request("POST", PATH, [], json.dumps(REQUEST).encode())
        answer = response_from_frames(await self.keeper.router.forward(request.frames()))
        body = json.loads(answer.body)
        return (
            body["outputs"][0]["data"] if answer.status == 200 else (answer.status, body["error"])
        )


@pytest.fixture
def serve(tmp_path, monkeypatch):
    monkeypatch.setattr(stage, "MEASURE_S", 0.0)
    monkeypatch.setattr(stage.gc, "collect", lambda: None)  # slow beside thousands of tests
    monkeypatch.syspath_prepend(tmp_path)

    async def run(play, num_stages=2, free_bytes=10**6, can_grow=True):
        monkeypatch.setattr(stage, "free_bytes", lambda _: free_bytes)
        machines = Machines(Source.find(make_run(tmp_path / "runs")), num_stages, can_grow)
        machines.join("own")
        tasks = map(asyncio.create_task, [machines.keeper.keep(), play(machines)])
        (done,), _ = await asyncio.wait([*tasks], timeout=120, return_when="FIRST_COMPLETED")
        done.result()

    yield lambda *given, **options: asyncio.run(run(*given, **options))
    sys.modules.pop("doubling", None)


def test_a_model_that_fits_on_no_machine_answers_once_two_are_there(serve, caplog):
    async def play(machines):
        await machines.keeper.has_begun.wait()
        assert "do not fit in whole layers" in caplog.text
        with pytest.raises(Refusal) as refusal:
            await machines.infer()
        assert refusal.value.status == 503
        machines.join("pi")
        assert await machines.pipelines(1) == [["own", "pi"]]
        assert await machines.infer() == [2, 4]
        held = sorted([*worker.module.state_dict()] for worker in machines.workers.values())
        assert held == [["0.weight"], ["1.weight"]]

    serve(play, None, ONE_LAYER_BYTES)


def test_a_frozen_stage_makes_the_server_unready_until_it_responds(serve, monkeypatch):
    async def play(machines):
        machines.join("pi")
        await machines.pipelines(1)
        pool, agent = machines.keeper.router, machines.keeper.agents.agents["pi"]
        thawed, respond = asyncio.Event(), agent.send

        async def frozen(frames):
            await thawed.wait()
            return await respond(frames)

        assert pool.is_ready
        agent.send = frozen
        keeper = machines.keeper
        keeper.agents.start(frozen_stages.watch_stages(keeper.agents, keeper.report_health))
        while pool.is_ready:
            await asyncio.sleep(0.001)
        waiting = asyncio.create_task(machines.infer())
        thawed.set()
        assert await waiting == [2, 4]
        while not pool.is_ready:
            await asyncio.sleep(0.001)

    monkeypatch.setattr(frozen_stages, "CHECK_S", 0.001)
    serve(play)


def test_without_other_machines_it_is_refused(serve):
    with pytest.raises(JobError, match="Let other machines join with --listen"):
        serve(lambda machines: machines.pipelines(1), None, ONE_LAYER_BYTES, can_grow=False)


def test_a_spare_machine_takes_the_layers_of_one_that_dies_with_a_request(serve, monkeypatch):
    async def play(machines):
        machines.join("pi", "pc")
        ((victim, _),) = await machines.pipelines(1)
        machines.faults[victim, "run"] = "dies"
        monkeypatch.setattr(service, "with_batching", pytest.fail)  # Its result is known.
        assert await asyncio.gather(*(machines.infer() for _ in range(5))) == [[2, 4]] * 5
        assert await machines.pipelines(1) == [sorted({"own", "pi", "pc"} - {victim})]

    serve(play)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["measure", "fetch", "load"])
@pytest.mark.parametrize("fault", ["dies", "OSError: disk full"])
def test_a_machine_that_fails_before_it_answers_is_replaced(serve, command, fault):
    async def play(machines):
        await machines.keeper.has_begun.wait()
        machines.faults["pi", command] = fault
        machines.join("pi")
        while machines.faults:
            await asyncio.sleep(0.001)
        machines.join("pc")
        assert await machines.pipelines(1) == [["own", "pc"]]
        assert await machines.infer() == [2, 4]
        assert fault == "dies" or any(fault in reason for *_, reason in machines.changes)

    serve(play)


def test_no_answer_mixes_the_weights_of_two_steps(serve):
    async def play(machines):
        async def client():
            while (answer := await machines.infer()) != [3, 6]:
                assert answer == [2, 4]

        machines.join("pi")
        await machines.pipelines(1)
        save_weights(machines.source.path, 3)
        machines.keeper.use(machines.weights())
        await asyncio.gather(*(client() for _ in range(4)))

    serve(play)


def test_an_error_of_the_model_costs_its_request_only(serve):
    async def play(machines):
        machines.join("pi")
        await machines.pipelines(1)
        machines.faults["pi", "run"] = "IndexError: out of range"
        status, error = await machines.infer()
        assert (status, error.endswith("IndexError: out of range on pi")) == (500, True)
        assert await machines.infer() == [2, 4]

    serve(play)


def test_weights_that_cannot_be_stored_leave_the_old_ones_answering(serve, caplog):
    async def play(machines):
        machines.join("pi")
        await machines.pipelines(1)
        machines.faults["pi", "fetch"] = "OSError: disk full"
        save_weights(machines.source.path, 3)
        machines.keeper.use(machines.weights())
        while "disk full" not in caplog.text + str(machines.changes):
            await asyncio.sleep(0.001)
        assert machines.keeper.router.routing.loads
        assert await machines.infer() == [2, 4]

    serve(play)


def test_weights_that_are_overwritten_in_place_are_not_sent(serve, caplog):
    async def play(machines):
        await machines.keeper.has_begun.wait()
        (machines.source.path / "best.safetensors").write_bytes(b"")
        machines.join("pi")
        while "once there are newer weights" not in caplog.text:
            await asyncio.sleep(0.001)
        save_weights(machines.source.path, 3)
        machines.keeper.use(machines.weights())
        await machines.pipelines(1)
        assert await machines.infer() == [3, 6]

    serve(play)
