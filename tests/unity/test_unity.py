"""The manual's function trains through real ML-Agents. `nox -s unity` installs the library."""

import re
import shutil
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from coterie.tasks.environments.unity import prepare_mlagents

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not find_spec("mlagents_envs"), reason="nox -s unity runs them"),
]
ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/reinforcement.md").read_text("utf-8")
SECTION = PAGE.partition("## Unity")[2].partition("\n## ")[0]
PARALLEL = {"unity_gym_env": "unity_parallel_env", "UnityToGymWrapper": "UnityParallelEnv"}


def test_the_manual_installs_what_this_suite_installs():
    commands = re.findall(r"^pip install (.*)", SECTION, re.MULTILINE)
    installed = (ROOT / "noxfile.py").read_text("utf-8").replace('", "', " ")
    assert commands
    assert all(command in installed for command in commands)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "num_players", "is_discrete", "num_agents"),
    [("ppo", 1, True, 1), ("ppo", 1, False, 2), ("ippo", 2, True, 1), ("mappo", 2, False, 1)],
)
def test_a_policy_learns_the_rewarded_action(desk, algorithm, num_players, is_discrete, num_agents):
    (source,) = re.findall(r"```python\n(.*?)```", SECTION, re.DOTALL)
    for old, new in PARALLEL.items() if num_players > 1 else ():
        source = source.replace(old, new)
    options = {"num_agents": num_players, "discrete_action": is_discrete}
    preamble = f"import mock_build\nmock_build.OPTIONS.update({options})\n"
    (desk.folder / "game.py").write_text(preamble + source)
    shutil.copy(Path(__file__).with_name("mock_build.py"), desk.folder)
    settings = {"num_environments": 2, "steps_per_epoch": 512, "test_episodes": 2}
    task = {
        "kind": "reinforcement",
        "environment": "game:make",
        "algorithm": {"call": algorithm, "with": settings},
    }
    job = desk.job(
        task=task,
        optimizer={"call": "torch.optim:Adam", "with": {"lr": 0.01}},
        strategy=None,
        batch=64,
        until={"epochs": 1},
        agents={"local": num_agents},
    )
    finished = desk.train(job)
    assert finished.code == 0, finished.err
    assert "restarted" not in finished.err + str(desk.events())
    assert finished.answer["metrics"]["length"] == 4
    assert finished.answer["metrics"]["return"] > 3  # The best return is 4.
    assert not desk.await_empty()


@pytest.mark.parametrize(
    ("is_discrete", "outputs", "expected"),
    [(True, [4, 1], [[2, 0], [0, 1]]), (False, [0.25, -0.5, 0, 1], [[0.25, -0.5], [0, 1]])],
)
def test_every_dimension_of_an_action_reaches_the_game(monkeypatch, is_discrete, outputs, expected):
    prepare_mlagents()
    from mlagents_envs.environment import UnityEnvironment
    from mlagents_envs.envs.unity_parallel_env import UnityParallelEnv
    from mlagents_envs.mock_communicator import MockCommunicator

    from coterie.tasks.environments.joint import JointEnvironment

    game = Mock(wraps=MockCommunicator(discrete_action=is_discrete, num_agents=2))
    monkeypatch.setattr(UnityEnvironment, "_get_communicator", lambda *_: game)
    with JointEnvironment(UnityParallelEnv(UnityEnvironment())) as joint:
        joint.reset(seed=0)
        joint.step(np.float32(outputs))
    sent = game.exchange.call_args.args[0].rl_input.agent_actions["RealFakeBrain"].value
    assert [[*each.discrete_actions, *each.continuous_actions] for each in sent] == expected
