"""Every form in which a user receives a policy earns the printed return in the raw environment."""

from __future__ import annotations

import json
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from gymnasium.spaces import Box, flatten
from gymnasium.wrappers import ClipAction

import coterie
from coterie.machine.dependencies.onnx_runtime import import_onnxruntime
from coterie.runs.checkpoints.best_weights import BEST_FILE, read_score
from coterie.serving.loading.open import open_model
from tests.support.commands import coterie as command
from tests.support.delivered_worlds import LENGTH, Pair, Track, Turns, clean_rl, normalised
from tests.support.http_server import serving


def memory():
    return torch.nn.GRU(2, 4)


DQN = partial(coterie.DQN, learning_starts=64)
SAC = partial(coterie.SAC, learning_starts=76, replay_batch=8)
PPO = partial(coterie.PPO, n_epochs=1, minibatches=2)
CONTINUOUS, MASKS = {"is_continuous": True}, {"has_masks": True}
ROWS = {
    "late-masks": (PPO, Track, MASKS),
    "ppo-wrappers": (PPO, clean_rl, {}),
    "ippo-late-masks": (coterie.IPPO, Pair, MASKS),
    "ppo": (PPO, Track, {}),
    "ppo-continuous": (PPO, Track, CONTINUOUS),
    "ppo-continuous-wrappers": (PPO, clean_rl, CONTINUOUS),
    "ppo-recurrent": (partial(PPO, model=memory), clean_rl, MASKS),
    "dqn-late-bytes": (DQN, Track, {"seen": "bytes"}),
    "dqn-wrappers": (DQN, normalised, {}),
    "sac-wrappers": (SAC, normalised, CONTINUOUS),
    "tabular": (coterie.QLearning, Track, {"seen": "state", **MASKS}),
    "observed-masks": (DQN, Track, {"seen": "dict"}),
    "mappo-continuous": (coterie.MAPPO, Pair, CONTINUOUS),
    "self-play": (coterie.SelfPlay, Turns, {"seen": "dict"}),
    "turns-late-masks": (coterie.IPPO, Turns, MASKS),
}


@pytest.fixture(scope="module", params=ROWS)
def run(request, tmp_path_factory):
    algorithm, make, options = ROWS[request.param]
    small = {"width": 8, "num_environments": 1, "steps_per_epoch": 80, "test_episodes": 2}
    task = algorithm(partial(make, **options), **small)
    runs = tmp_path_factory.mktemp("runs")
    adam = partial(torch.optim.Adam, lr=0.01)
    folder = coterie.train(task, adam, 40, {"epochs": 1}, runs=runs, show=lambda event: None).folder
    raw = Track(**options)
    return SimpleNamespace(
        task=task,
        folder=folder,
        printed=pytest.approx(read_score(folder / BEST_FILE).value, abs=1e-3),
        raw=ClipAction(raw) if make is clean_rl and options is CONTINUOUS else raw,
        is_game=make in (Pair, Turns),
        is_recurrent=-1 in task.input_shape,
        has_masks="has_masks" in options or make is Turns,
    )


def play(run, act):
    """Return what `act` earns. The players of a game have equal tracks and share their policy."""
    env, total, history = run.raw, 0.0, []
    seen, info = env.reset()
    for age in range(LENGTH):
        if run.is_game and isinstance(seen, dict):
            seen, info = seen["observation"], seen
        elif not isinstance(env.observation_space, Box):
            seen = flatten(env.observation_space, seen)
        history.append(seen if seen.dtype == np.uint8 else np.float32(seen))
        inputs = {"input": history if run.is_recurrent else history[-1]}
        if run.has_masks:
            inputs["action_mask"] = info.get("action_mask", np.ones(3, np.int8))
        batch = {k: np.array([[v, v] if run.is_game else v]) for k, v in inputs.items()}
        action = np.array(act(batch))[0]
        seen, reward, _, _, info = env.step(action[age % 2] if run.is_game else action)
        total += reward
    return total


def action_of(outputs):
    return outputs.get("action", outputs["output"]) if isinstance(outputs, dict) else outputs


@pytest.mark.slow
def test_load(run):
    model = coterie.load(run.folder, device="cpu")
    assert play(run, lambda inputs: model.action(*inputs.values()).numpy()) == run.printed
    if not run.is_game:
        return
    game, total = run.task.environment(), 0.0
    seen, infos = game.reset() or (None, None)
    for _ in range(LENGTH):
        if isinstance(game, Turns):
            for name in game.agents:
                game.step(model.act(game, {name: game.observe(name)})[name])
                total += game.rewards[name]
        else:
            seen, rewards, _, _, infos = game.step(model.act(game, seen, infos))
            total += sum(rewards.values())
    assert total / 2 == run.printed


@pytest.mark.slow
def test_evaluate(run):
    result = command(f"evaluate {run.folder} --episodes 2 --json")
    assert json.loads(result.stdout)["return"] == run.printed


@pytest.mark.slow
def test_predict(run, tmp_path):
    def predict(batches):
        arrays = {name: np.concatenate([each[name] for each in batches]) for name in batches[0]}
        np.savez(tmp_path / "steps.npz", **arrays)
        result = command(f"predict {run.folder} {tmp_path / 'steps.npz'} --json")
        return [action_of(each) for each in json.loads(result.stdout)["answers"]]

    steps = []  # Observations do not depend on actions, so one file can hold the episode.
    play(run, lambda inputs: steps.append(inputs) or [[1, 1]])
    if run.is_recurrent:  # Each length needs its own file, so only the last ones get a command.
        model = open_model(run.folder)
        actions = [model.predict(each)["action"][0] for each in steps[:-3]]
        actions += [predict([each])[0] for each in steps[-3:]]
    else:
        actions = predict(steps)
    assert play(run, lambda inputs: [actions.pop(0)]) == run.printed


@pytest.mark.slow
def test_serve(run):
    def act(inputs):
        body = json.dumps({"inputs": {name: each.tolist() for name, each in inputs.items()}})
        client.request("POST", f"/v1/models/{model.name}:predict", body)
        return action_of(json.load(client.getresponse())["outputs"])

    model = open_model(run.folder)
    with serving(model) as (port, _), closing(HTTPConnection("127.0.0.1", port)) as client:
        assert play(run, act) == run.printed


def read_safetensors(path, run):
    model = coterie.load(path, model=run.task, device="cpu")
    return lambda inputs: model.action(*inputs.values()).numpy()


def with_state(run, call):
    """Return the actions of an export, and pass a recurrent one its last state."""
    state = np.zeros((1, 4), np.float32)

    def act(inputs):
        nonlocal state
        if not run.is_recurrent:
            return call(inputs)[-1]
        *_, action, state = call({**inputs, "input": inputs["input"][:, -1], "state": state})
        return action

    return act


def read_program(path, run):
    def call(inputs):
        outputs = program(*map(torch.from_numpy, inputs.values()))
        return [o.detach().numpy() for o in (outputs if isinstance(outputs, tuple) else [outputs])]

    program = torch.export.load(path).module()
    return with_state(run, call)


def read_onnx(path, run):
    return with_state(run, partial(import_onnxruntime().InferenceSession(str(path)).run, None))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "suffix", "read"),
    [
        ("safetensors", "safetensors", read_safetensors),
        ("torch-export", "pt2", read_program),
        ("onnx", "onnx", read_onnx),
    ],
)
def test_export(run, tmp_path, kind, suffix, read):
    path = tmp_path / f"policy.{suffix}"
    command(f"export {run.folder} --to {kind} --out {path}")
    assert play(run, read(path, run)) == run.printed


def test_the_huggingface_format_is_refused(run, tmp_path):
    result = command(f"export {run.folder} --to huggingface --out {tmp_path / 'x'}", exit_code=2)
    assert "--to safetensors" in result.output
