"""Agents share the rollouts and evaluations of a slow simulator, in virtual time."""

from functools import partial

import pytest
import torch
from safetensors.torch import load

import coterie
from coterie.cluster.transport.control.messages import Dismissal, LeaveRequest, Stop
from coterie.config.job import Job
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.agents.group import rollouts
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.limits import INTERRUPTED, NOT_TRAINED
from coterie.runs.log.audit import audit
from coterie.tasks.reinforcement import Adam
from coterie.training.learner import LearnerSetup
from coterie.training.policy_evaluator import repeat_evaluation
from coterie.world import Device, Link, World
from tests.support.odd_worlds import Counted, Still
from tests.support.small_games import Nim, Signs
from tests.support.small_worlds import Doors
from tests.support.small_worlds import World as Sample

EPOCH, BATCH, STEP_S = 240, 120, 0.05
SMALL = {"steps_per_epoch": EPOCH, "width": 8, "test_episodes": 6}
FEW_UPDATES = {"n_epochs": 2, "minibatches": 1, **SMALL}
REPLAY = {"learning_starts": 120, "replay_batch": 8, "updates_per_step": 0.05, **SMALL}
ppo = partial(coterie.PPO, Counted, **FEW_UPDATES)
dqn = partial(coterie.DQN, Counted, gamma=0.0, **REPLAY)


def simulation(task, faults=(), until=None, resume=None, own=None, names="abc", **keys):
    cut_off = keys.pop("cut_off", ())
    job = Job(
        name="s",
        task={"kind": "reinforcement", "environment": "unused"},
        batch=BATCH,
        until=until or {"epochs": 2},
        agents={"local": 0, "remote": 3},
        **keys,
    )
    devices = tuple(Device(name, 0.01, STEP_S, 10**6) for name in "abc")
    links = tuple(Link(x, y, 1e-4, 1e9) for x, y in ("ab", "ac", "bc"))
    setup = LearnerSetup(task, partial(Adam, lr=0.03), until=job.until)
    Still.num_steps = 0
    world = World(devices, links, BATCH, EPOCH, cut_off=cut_off).subset(tuple(names))
    return Simulation(job, setup, world, faults, resume, own)


def run(*args, **options):
    result = simulation(*args, **options).run(limit_s=300)
    assert not of_kind(result, "error")
    assert result.seconds < 300
    assert audit([{"kind": "run", "num_train": EPOCH}, *result.events]).is_exact
    return result


def of_kind(result, kind):
    return [event for event in result.events if event["kind"] == kind]


def num_updates(worker):
    return max((int(each["step"]) for each in worker.learner.optimizer.state.values()), default=0)


def evaluators(result):
    players = {name: each.learner.evaluator.player for name, each in result.workers.items()}
    return "".join(name for name, player in players.items() if "snapshot" in vars(player))


@pytest.mark.slow
@pytest.mark.parametrize(("make", "expected"), [(partial(ppo, deterministic=True), 8), (dqn, 15)])
def test_all_steps_train_or_evaluate_and_one_agent_makes_the_updates(make, expected):
    result = run(make())
    assert Still.num_steps == 2 * EPOCH + 6 * 10
    assert result.seconds < 1.15 * STEP_S * Still.num_steps / 3
    assert [num_updates(each) for each in result.workers.values()] == [expected, 0, 0]
    assert evaluators(result) == "abc"


@pytest.mark.parametrize("slow", "ca")
def test_a_slow_agent_holds_nobody_up(slow):
    result = run(ppo(num_environments=3), [Fault(slow, 0.0, kind="slow", factor=10)])
    assert result.seconds < 1.25 * STEP_S * Still.num_steps / 2
    assert not num_updates(result.workers[slow])


@pytest.mark.parametrize("make", [ppo, dqn])
@pytest.mark.parametrize(
    "fault", [Fault("a", 3.0, 1.0), Fault("b", 8.5), Fault("", 3.0, 0.5, "coordinator")]
)
@pytest.mark.slow
def test_rollouts_and_evaluations_survive_a_loss(make, fault):
    result = run(make(), [fault])
    assert result.summary["metrics"]["episodes"] == 6
    assert result.seconds < 15


@pytest.mark.slow
def test_no_steps_are_collected_while_a_target_is_being_confirmed():
    task = coterie.PPO(partial(Still, 30), num_environments=3, deterministic=True, **FEW_UPDATES)
    result = run(task, until={"return": 30, "epochs": 20})
    (scores,) = of_kind(result, "scores")
    num_episodes = scores["metrics"]["check_episodes"] + scores["metrics"]["episodes"]
    num_used = scores["steps"] * BATCH + num_episodes * 30
    assert Still.num_steps - num_used < 20  # A few follow until the coordinator stops the run.


@pytest.mark.parametrize("make", [ppo, dqn])
@pytest.mark.slow
def test_the_delivered_weights_reproduce_the_return_that_ended_the_run(make):
    result = run(make(), until={"return": 9, "epochs": 20})
    metrics = result.summary["metrics"]
    model = make().build()
    model.load_state_dict(load(result.best_weights))
    assert repeat_evaluation(make(), model, metrics)["return"] == metrics["return"]
    assert metrics["check_return"] >= 9


@pytest.mark.parametrize("make", [ppo, dqn])
@pytest.mark.parametrize("change", ["kill", "slow", "resume"])
@pytest.mark.slow
def test_another_trainer_goes_on_to_reach_the_target(make, change):
    until = {"return": 9, "epochs": 20}
    if change == "resume":  # with fewer agents, and without the trainer
        saved = run(make(), until={"steps": 2}).checkpoints[-1]
        state = ResumeState(saved.files, saved.meta)
        result = simulation(make(), until=until, resume=state, names="bc").run()
    else:
        result = run(make(), [Fault("a", 4.1, kind=change, factor=4)], until)
    assert result.summary["metrics"]["check_return"] >= 9
    assert num_updates(result.workers["b"])


@pytest.mark.slow
def test_all_agents_normalise_with_the_same_statistics():
    first, *others = (w.learner.weights() for w in run(ppo(normalise=True)).workers.values())
    assert first["scaled.count"] > 1
    assert all(torch.equal(first[key], other[key]) for other in others for key in first)


def test_the_others_continue_without_a_simulator_that_hangs():
    result = run(ppo(), [Fault("c", 3.0, kind="stuck")])
    assert result.seconds < 27


def test_untrusted_agents_do_not_evaluate():
    assert evaluators(run(ppo(), until={"steps": 1}, own=["b"])) == "b"


@pytest.mark.slow
def test_long_episodes_are_evaluated_before_a_time_limit():
    task = coterie.PPO(partial(Counted, 110), num_environments=3, deterministic=True, **FEW_UPDATES)
    result = run(task, until={"minutes": 0.5})
    assert result.summary["metrics"]["episodes"] == 4
    assert result.seconds < 37


def test_a_time_limit_ends_a_rollout():
    slow = [Fault(name, 0.0, kind="slow", factor=20) for name in "abc"]
    result = run(ppo(num_environments=3), slow, until={"minutes": 0.1})
    assert Still.num_steps < 45
    assert NOT_TRAINED in [each["text"] for each in of_kind(result, "warning")]
    assert result.checkpoints


@pytest.mark.slow
@pytest.mark.parametrize("at_s", [2.1, 9.0], ids=["rollout", "evaluation"])
def test_an_interrupted_run_stops_soon_and_resumes(at_s):
    first = simulation(coterie.PPO(partial(Counted, 100), **FEW_UPDATES))
    first._schedule(at_s, lambda: first.coordinator.stop(INTERRUPTED))
    result = first.run()
    assert result.seconds < at_s + 2
    saved = result.checkpoints[-1]
    resumed = simulation(ppo(), resume=ResumeState(saved.files, saved.meta)).run()
    assert resumed.summary["steps"] == 4


@pytest.mark.slow
@pytest.mark.parametrize("at_s", [9.0, 2.1], ids=["last evaluation", "rollout"])
def test_a_run_ends_although_an_agent_asks_to_leave(at_s):
    engine = simulation(coterie.PPO(partial(Counted, 40), **FEW_UPDATES))
    engine._schedule(at_s, lambda: engine._send_to_coordinator("c", LeaveRequest()))
    engine._deliver = partial(unless_dismissed, engine._deliver)
    assert engine.run(limit_s=40).summary["metrics"]["episodes"] == 6


def unless_dismissed(deliver, name, message):
    deliver(name, Stop(reason="", at_once=True) if isinstance(message, Dismissal) else message)


def test_large_rollouts_are_trained_on_where_they_are(monkeypatch):
    monkeypatch.setattr(rollouts, "MAX_SENT_VALUES", 10)
    assert all(map(num_updates, run(ppo(), until={"steps": 1}).workers.values()))


@pytest.mark.parametrize(
    ("make", "options"),
    [
        (partial(ppo, model=partial(torch.nn.GRU, 1, 4)), {}),
        (partial(coterie.PPO, Doors, **FEW_UPDATES), {}),
        (partial(coterie.DQN, Doors, **REPLAY), {}),
        (partial(coterie.SAC, partial(Sample, "bounded"), **REPLAY), {}),
        (partial(coterie.MAPPO, Signs, **FEW_UPDATES), {}),
        (partial(coterie.SelfPlay, Nim, **FEW_UPDATES), {}),
        (partial(coterie.QLearning, Doors, **SMALL), {}),
        (ppo, {"strategy": "local-sgd(2)"}),
        (ppo, {"strategy": "asynchronous(1, 4)"}),
        (ppo, {"score_every": 2}),
        (ppo, {"cut_off": (("b", "c"),)}),
    ],
)
@pytest.mark.slow
def test_every_algorithm_and_strategy_trains_and_evaluates(make, options):
    result = run(make(), [Fault("c", 1.0, kind="slow", factor=1.7)], **options)
    assert result.summary["metrics"]["episodes"] >= 4


def test_a_run_that_has_passed_its_check_trains_on_when_it_is_resumed():
    task = coterie.PPO(Still, num_environments=3, deterministic=True, **FEW_UPDATES)
    until = {"return": 10, "epochs": 20}
    first = run(task, until=until)
    saved = first.checkpoints[-1]
    resumed = simulation(task, until=until, resume=ResumeState(saved.files, saved.meta)).run()
    assert resumed.summary["steps"] > first.summary["steps"]
