"""Six real environments train, evaluate, export and serve from job files."""

import importlib.util
import json
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import gymnasium
import numpy as np
import pytest

import coterie
from coterie.launch.evaluate import TrainedAgent
from coterie.machine.dependencies.onnx_runtime import import_onnxruntime
from coterie.serving.loading.open import open_model
from coterie.tasks.kept_environments import close_environments
from coterie.training.policy_evaluator import repeat_evaluation
from tests.support.commands import coterie as command
from tests.support.http_server import serving

pytestmark = pytest.mark.slow
sumo = pytest.importorskip("sumo")
NETS = Path(importlib.util.find_spec("sumo_rl").origin).with_name("nets")
CROSSING = NETS / "single-intersection" / "single-intersection"
ROADS = {"net_file": f"{CROSSING}.net.xml", "route_file": f"{CROSSING}.rou.xml", "num_seconds": 100}
TRAFFIC = {"config": {"vehicles_count": 3, "duration": 6}}
ENVIRONMENTS = {
    "minigrid": "MiniGrid-DoorKey-5x5-v0",
    "highway": {"call": "highway_env:highway-fast-v0", "with": TRAFFIC},
    "mujoco": "Hopper-v5",
    "ale": "ALE/Breakout-v5",
    "connect-four": "pettingzoo.classic.connect_four_v3:env",
    "sumo": {"call": "sumo_rl:sumo-rl-v0", "with": ROADS},
}


@pytest.fixture(autouse=True)
def with_libsumo(monkeypatch):
    monkeypatch.setenv("SUMO_HOME", sumo.SUMO_HOME)
    monkeypatch.setenv("LIBSUMO_AS_TRACI", "1")
    yield
    sys.modules.pop("libsumo", None)


def train(name):
    settings = {"n_epochs": 1, "minibatches": 1, "num_environments": 2, "test_episodes": 2}
    settings |= {"max_idle_steps": 20} if name == "ale" else {}
    algorithm = {"call": "self-play" if name == "connect-four" else "ppo", "with": settings}
    task = {"kind": "reinforcement", "environment": ENVIRONMENTS[name], "algorithm": algorithm}
    job = {"name": name, "task": task, "batch": 16, "until": {"steps": 2}}
    Path("job.yaml").write_text(json.dumps(job), "utf-8")
    return json.loads(command("train job.yaml --json").stdout)["metrics"]


def single_steps(env, model):
    """Yield the served inputs and the loaded policy's action for a few steps."""
    seen, _ = env.reset(seed=0)
    for _ in range(3):
        actions = model.action([seen]).numpy()
        if isinstance(seen, dict):
            inputs = {"input_direction": np.int64([seen["direction"]])}
            yield {**inputs, "input_image": np.float32([seen["image"]])}, actions
        else:
            yield {"input": seen[None] if seen.dtype == np.uint8 else np.float32([seen])}, actions
        assert env.action_space.contains(actions[0])
        seen, *_ = env.step(actions[0])


def game_steps(game, model):
    game.reset(seed=0)
    for _ in range(7):
        name = game.agent_selection
        seen = game.observe(name)
        action = model.act(game, {name: seen})[name]
        boards = np.float32([[seen["observation"].ravel()] * 2])
        yield {"input": boards, "action_mask": np.int8([[seen["action_mask"]] * 2])}, action
        game.step(action)


@pytest.mark.parametrize("name", ENVIRONMENTS)
def test_the_delivered_policy_is_the_one_that_was_scored(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    printed = train(name)
    folder = tmp_path / "runs" / name
    assert "was restarted" not in (folder / "events.jsonl").read_text("utf-8")
    agent = TrainedAgent.of(folder)
    evaluated = json.loads(command(f"evaluate {name} --episodes 2 --json").stdout)
    assert evaluated["length"] > 0
    repeated = repeat_evaluation(agent.task, agent.model, printed)
    close_environments(agent.task)
    for metric in ("return", "length"):
        assert repeated[metric] == pytest.approx(printed[metric])

    command(f"export {name} --to onnx --out policy.onnx")
    exported = import_onnxruntime().InferenceSession("policy.onnx")
    with (
        closing(agent.task.environment_source()) as env,
        serving(open_model(folder)) as (port, _),
        closing(HTTPConnection("127.0.0.1", port)) as client,
    ):
        steps = single_steps if isinstance(env, gymnasium.Env) else game_steps
        for inputs, expected in steps(env, coterie.load(folder, device="cpu")):
            body = json.dumps({"inputs": {key: each.tolist() for key, each in inputs.items()}})
            client.request("POST", f"/v1/models/{name}:predict", body)
            served = json.load(client.getresponse())["outputs"]
            served = served["action"] if isinstance(served, dict) else served
            np.testing.assert_allclose(served, expected, atol=1e-5)
            np.testing.assert_allclose(exported.run(None, inputs)[-1], expected, atol=1e-5)
