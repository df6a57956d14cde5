"""Policies for nested spaces, and those that sample, earn the printed return in every form."""

import json
from functools import partial

import numpy as np
import pytest
import torch
from gymnasium.spaces import Box, Discrete, MultiDiscrete, Tuple, flatten
from safetensors.torch import save_file

import coterie
from coterie.config.job import Job
from coterie.errors import JobError
from coterie.machine.dependencies.onnx_runtime import import_onnxruntime
from coterie.runs.checkpoints.best_weights import BEST_FILE, read_score
from coterie.serving.loading.open import open_model
from coterie.tasks.building.allowed_calls import check_calls
from tests.support.commands import coterie as command
from tests.support.odd_worlds import Lock, Panel, numbers
from tests.support.small_worlds import World

PPO = partial(coterie.PPO, n_epochs=1, minibatches=1, width=8, num_environments=2, test_episodes=1)
FORMS = [
    "serve",
    *(pytest.param(each, marks=pytest.mark.slow) for each in ("torch-export", "onnx")),
]


def memory():
    return torch.nn.LSTM(9, 2)


def train(task, num_steps=1, lr=0.003):
    adam = partial(torch.optim.Adam, lr=lr)
    folder = coterie.train(task, adam, 64, {"steps": num_steps}, show=lambda event: None).folder
    return folder, read_score(folder / BEST_FILE).metrics


def earned(env, act):
    seen, total = env.reset()[0], 0
    for _ in range(env.length):
        seen, reward, *_ = env.step(act(seen))
        total += reward
    return pytest.approx(total, rel=1e-5)


def first(batch):
    if isinstance(batch, dict):
        return {key: first(each) for key, each in batch.items()}
    return tuple(map(first, batch)) if isinstance(batch, tuple) else batch.numpy()[0]


def deliver(folder, form, **use):
    """Return a function from named arrays to the list of outputs."""
    if form == "serve":
        model = open_model(folder, use=use)
        return lambda inputs: [*model.predict(inputs).values()]
    path = "policy.onnx" if form == "onnx" else "policy.pt2"
    command(f"export {folder} --to {form} --out {path}")
    if form == "onnx":
        return partial(import_onnxruntime().InferenceSession(path).run, None)
    program = torch.export.load(path).module()
    return lambda inputs: [o.detach().numpy() for o in program(*map(torch.tensor, inputs.values()))]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "actions"),
    [
        (PPO, "mixed"),
        (PPO, "switches"),
        (partial(PPO, model=memory), "mixed"),
        (partial(coterie.DQN, test_episodes=1), "tuple"),
        (partial(coterie.SAC, test_episodes=1), "boxes"),
    ],
)
@pytest.mark.parametrize("form", FORMS)
def test_nested_observations_and_actions(project, algorithm, actions, form):
    folder, printed = train(task := algorithm(partial(Panel, actions=actions)))
    is_recurrent = task.model is not None
    model, predict = coterie.load(folder, device="cpu"), deliver(folder, form, state=is_recurrent)
    state = torch.zeros(1, 4)

    def act(seen):
        nonlocal state
        inputs = {f"input_place_{n}": np.array([each]) for n, each in enumerate(seen["place"])}
        if is_recurrent:
            _, *delivered, next_state = predict({**inputs, "state": state.numpy()})
            action, state = model.action_and_state([seen], state)
            np.testing.assert_allclose(next_state, state, atol=1e-5)
        else:
            _, *delivered = predict(inputs)
            action = model.action({"place": (*inputs.values(),)})
        np.testing.assert_allclose(numbers((*delivered,)), numbers(first(action)), rtol=1e-5)
        return first(action)

    assert printed["return"] == earned(Panel(actions), act)


@pytest.mark.parametrize("form", FORMS)
def test_a_sampling_policy_is_delivered_as_one(project, form):
    folder, printed = train(task := PPO(Lock, test_episodes=4))
    assert (printed["return"], printed["train_return"], printed["sampled"]) == (1, 1, 1)
    predict = deliver(folder, form)
    assert earned(Lock(), lambda seen: predict({"input": seen[None]})[1].item()) == 1
    assert json.loads(command(f"evaluate {folder} --episodes 2 --json").stdout)["return"] == 1
    command(f"export {folder} --to safetensors --out lock.safetensors")
    for source in ([folder], [folder, "latest"], [folder / BEST_FILE], ["lock.safetensors"]):
        model = coterie.load(*source, model=task)
        assert earned(Lock(), lambda seen, model=model: model.action([seen]).item()) == 1


@pytest.mark.slow
def test_each_factor_learns_its_best_allowed_action(project):
    mask = [1, 1, 0, 0, 0, 0, 0]
    task = PPO(partial(Panel, length=1, mask=mask), n_epochs=4)
    model = coterie.load(train(task, num_steps=12, lr=0.03)[0], device="cpu")
    action = first(model.action([Panel().reset()[0]], [mask]))
    assert action["tool"] == (2, 3)
    assert action["aim"].min() > 3.3


@pytest.mark.parametrize(
    "space", [Discrete(3, start=1), MultiDiscrete([2, 3]), Tuple([Discrete(2), Box(0, 1, (2, 2))])]
)
def test_own_and_flattened_observations_give_the_same_actions(project, space):
    task = PPO(lambda: World("bounded", space))
    save_file(task.build().state_dict(), "policy.safetensors")
    model = coterie.load("policy.safetensors", model=task)
    seen = [space.sample() for _ in range(3)]
    assert torch.equal(model.action(seen), model.action([flatten(space, each) for each in seen]))
    with pytest.raises(JobError, match="batch dimension"):
        model.action(seen[0])


def test_earlier_weights_keep_their_combinations(project):
    make = partial(World, MultiDiscrete([5, 5, 5]))
    for version, num_outputs in ((3, 125), (4, 15)):
        save_file(PPO(make, space_version=version).build().state_dict(), f"{version}.safetensors")
        model = coterie.load(f"{version}.safetensors", model=PPO(make), device="cpu")
        assert (model(torch.eye(5)).shape, model.action([0]).shape) == ((5, num_outputs), (1, 3))


def test_weights_without_statistics_of_returns_still_load(project):
    make = partial(World, MultiDiscrete([2]))
    weights = PPO(make, space_version=4).build().state_dict()
    assert PPO(make).build().state_dict().keys() - weights.keys() >= {"returns.variance"}
    PPO(make).build().load_state_dict(weights)
    save_file(weights, "4.safetensors")
    model = coterie.load("4.safetensors", model=PPO(make), device="cpu")
    assert model.action([0]).shape == (1, 1)


def test_a_module_in_the_project_registers_an_id(project):
    (project / "registers.py").write_text("import tests.support.odd_worlds", "utf-8")
    environment = {"call": "registers:odd/Still-v0", "with": {"length": 3}}
    task = {"kind": "reinforcement", "environment": environment}
    job = {"name": "still", "task": task, "batch": 8, "until": {"steps": 1}}
    (project / "job.yaml").write_text(json.dumps(job), "utf-8")
    command("train job.yaml")
    assert json.loads(command("evaluate still --json").stdout)["return"] == 3
    check_calls(Job(**job), (), ["registers", "tests.support"])
    for allowed, missing in (([], "registers"), (["registers"], "tests.support.odd_worlds")):
        with pytest.raises(JobError, match=f"--allow {missing}"):
            check_calls(Job(**job), (), allowed)
