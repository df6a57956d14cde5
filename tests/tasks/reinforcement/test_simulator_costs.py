"""A run opens its simulators once, evaluates sparingly, and can stop within a rollout."""

import itertools
import math
import random
from functools import partial
from statistics import fmean

import pytest
import torch

import coterie
from coterie.config.best_metric import BestMetric
from coterie.errors import JobError
from coterie.launch.evaluate import TrainedAgent
from coterie.launch.in_process import single_device
from coterie.runs.checkpoints.best_weights import BestScore
from coterie.runs.limits import Limits
from coterie.separate.agents import agent
from coterie.tasks.building.kinds import validate_task
from coterie.tasks.reinforcement import Adam
from coterie.tasks.reinforcement.episodes import Episodes
from coterie.tasks.reinforcement.evaluation import Evaluation, EvaluationRules, Trial
from coterie.tasks.reinforcement.evaluation_schedule import EvaluationSchedule
from coterie.tasks.reinforcement.replay_task import Replay
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.policy_evaluator import repeat_evaluation
from tests.support.odd_worlds import Counted, Lock, Still

ppo = partial(coterie.PPO, n_epochs=1, minibatches=1, width=8, num_environments=2, test_episodes=4)


def learner_of(task):
    return ModelLearner(LearnerSetup(task, Adam))


def train(task, folder, batch, until):
    return coterie.train(task, batch=batch, until=until, runs=folder, show=lambda event: None)


def test_simulators_are_opened_once_and_closed_at_the_end(tmp_path):
    task = ppo(Counted, steps_per_epoch=32, steps_per_evaluation=40)
    Counted.num_opened = Counted.num_closed = 0
    result = train(task, tmp_path, 32, {"epochs": 3})
    assert (result.exit_code, Counted.num_opened) == (0, 2)
    assert Counted.num_closed >= 2


def test_evaluating_a_run_opens_no_more_simulators_than_training(tmp_path):
    train(ppo(Counted, name="run", steps_per_epoch=32), tmp_path, 32, {"epochs": 1})
    Counted.num_opened = 0
    TrainedAgent.of(tmp_path / "run").test(num_episodes=5, seed=0)
    assert Counted.num_opened == 2


def test_lending_a_simulator_does_not_change_training():
    vectors = []
    for evaluates in (False, True):
        learner = learner_of(ppo(Counted))
        learner.step(range(26))
        if evaluates:
            learner.score()
        learner.step(range(26))
        vectors.append(learner.vector())
    assert torch.equal(*vectors)


def test_an_episode_that_cannot_be_replayed_starts_again():
    numbers = itertools.count()

    class Unrepeatable(Counted):
        def observe(self):
            return super().observe() + next(numbers)

    learner = learner_of(ppo(Unrepeatable, num_environments=1))
    learner.step(range(4))
    learner.score()
    learner.step(range(19))
    assert [length for _, length in learner.collector.episodes.take_ended()] == [10]


@pytest.mark.parametrize("make", [Counted, Lock])
def test_the_weights_reproduce_their_metrics(make):
    learner = learner_of(ppo(make))
    metrics = learner.score()
    assert repeat_evaluation(ppo(make), learner.model, metrics).items() <= metrics.items()
    assert make is not Lock or metrics["sampled"]


@pytest.mark.parametrize("names", ["a", "ab"], ids=["single", "separate"])
def test_a_time_limit_ends_a_rollout(names, tmp_path, monkeypatch):
    for module in (single_device, agent):
        monkeypatch.setattr(module, "ROLLOUT_GRACE_S", 0.0)
    Still.num_steps = 0
    tasks = [ppo(Still, name=name, steps_per_epoch=200_000) for name in names]
    assert train(tasks, tmp_path, 200_000, {"minutes": 0.001}).exit_code == 0
    assert Still.num_steps < 100_000


def play_check(returns, length=100):
    rules = EvaluationRules({"return": 10}, 20, 500, 500, is_check=True, training_returns=(4, 6))
    evaluation = Evaluation(rules, Trial(0, 1, False))
    while trials := evaluation.open_trials(num_players=4):
        trial = trials[-1]  # The order in which episodes end must not matter.
        evaluation.add(trial, Episodes([returns[trial.seed % len(returns)]], [length]))
    return evaluation


def check(returns, length=100):
    evaluation = play_check(returns, length)
    deciding = evaluation.confirming or evaluation.episodes
    return evaluation.is_confirmed, len(deciding.returns), bool(evaluation.result())


def test_a_check_ends_once_the_evidence_suffices():
    assert check([12]) == (True, 5, True)
    assert check([12], length=5) == (True, 100, True)
    assert check([2, 99]) == (False, 1, False)
    assert check([20, 1]) == (False, 8, False)  # A mean above the target may be luck.
    assert not check([20, 1], length=5)[0]


@pytest.mark.parametrize("later", [-200, 12, 99])
def test_the_reported_episodes_are_new_and_decide_nothing(later):
    evaluation = play_check([12] * 5 + [later] * 50)
    assert evaluation.confirming.returns == [12] * 5
    assert evaluation.result().returns == [later] * 4


@pytest.mark.parametrize(("length", "num_final"), [(100, 4), (160, 3), (1_000, 2)])
def test_the_new_episodes_fit_into_the_budget_of_a_check(length, num_final):
    assert len(play_check([12], length).result().returns) == num_final


def test_idle_agents_begin_only_the_episodes_that_a_good_policy_needs():
    schedule = EvaluationSchedule()
    schedule.add_training([(100, 100), (500, 500), (100, 100)])
    known = {"training_returns": schedule.returns, "best_length": schedule.best_length}
    rules = EvaluationRules({"return": 475}, 20, 1_400, is_check=True, **known)
    assert len(Evaluation(rules, Trial(0, 1, False)).open_trials(num_players=8)) == 4 + 2


def test_a_doubtful_check_leaves_most_of_a_large_group_to_training():
    rules = EvaluationRules({"return": 10}, 20, 500, is_check=True, training_returns=(4, 6))
    assert len(Evaluation(rules, Trial(0, 1, False)).open_trials(num_players=8)) == 4


def test_a_policy_that_passes_by_luck_gets_an_unbiased_return():
    draw = random.Random(0)
    checks = [play_check([draw.gauss(10, 3) for _ in range(20)]) for _ in range(400)]
    passed = [each for each in checks if each.is_confirmed]
    assert fmean(fmean(each.confirming.returns) for each in passed) > 11.5
    assert fmean(fmean(each.result().returns) for each in passed) == pytest.approx(10, abs=0.7)


def test_a_target_is_claimed_only_if_the_new_episodes_reach_it():
    def reason(check_return, value):
        metrics = {"return": value, "check_return": check_return, "check_episodes": 20}
        return Limits({"return": 10}).reached({}, metrics)

    assert reason(12, 11) == "return 11 reached 10"
    assert reason(12, 7) == "return passed a check for 10, but was only 7 in new episodes"
    assert not reason(9, 11)


def test_the_new_episodes_do_not_choose_the_best_weights():
    metrics = {"return": 7, "check_return": 12, "check_episodes": 20}
    score = BestScore.of(metrics, BestMetric(metric="return"), 1, 1.0)
    assert (score.value, score.beats(9), score.beats(13)) == (7, True, False)


def test_the_weights_reproduce_the_return_of_the_new_episodes():
    class Lottery(Counted):
        def pay(self, action):
            return self.np_random.random()

    learner = ModelLearner(LearnerSetup(ppo(Lottery), Adam, until={"return": -1}))
    metrics = learner.score()
    assert metrics["return"] != metrics["check_return"]
    assert repeat_evaluation(ppo(Lottery), learner.model, metrics).items() <= metrics.items()


@pytest.mark.parametrize(("trained", "tested"), [(9, 9), (9, 11), (11, 9), (11, 11)])
def test_a_check_is_promising_while_its_latest_evidence_reaches_the_target(trained, tested):
    rules = EvaluationRules({"return": 10}, 20, 500, is_check=True, training_returns=(4, trained))
    evaluation = Evaluation(rules, Trial(0, 1, False))
    assert evaluation.is_promising == (trained > 10)
    evaluation.add(evaluation.first, Episodes([tested], [100]))
    assert evaluation.is_promising == (tested > 10)


@pytest.mark.parametrize("value", [9, 11])
def test_an_evaluation_that_runs_out_of_time_reports_nothing(value):
    evaluation = Evaluation(EvaluationRules({"return": 10}, 20, 500), Trial(0, 1, False))
    for trial in evaluation.open_trials(num_players=3):
        evaluation.add(trial, Episodes([value], [100]))
    assert evaluation.result() is None


def test_rare_failures_in_training_ask_for_more_episodes():
    schedule = EvaluationSchedule()
    schedule.add_training([(25 + number % 5, 50) for number in range(92)])
    assert schedule.confirming_episodes(target=45) == 4
    schedule.add_training([(-170, 50)] * 8)
    assert schedule.confirming_episodes(target=45) == 62


def test_training_returns_decide_when_a_target_is_checked():
    schedule = EvaluationSchedule()
    occasions = []
    for value in (0, 40, 70):
        schedule.add_training([(value, 500)] * 8)
        occasions.append(schedule.occasion(20_000, 10_000, target=100))
    assert occasions == [None, None, "check"]
    assert schedule.occasion(20_000, 10_000, target=None) == "routine"
    assert schedule.occasion(90_000, 10_000, target=math.inf) == "routine"
    schedule.spent_steps = 4_000
    assert schedule.occasion(20_000, 10_000, target=100) is None


def test_received_steps_keep_their_n_step_returns():
    learner = learner_of(coterie.DQN(Counted, num_environments=2, width=8))
    learner.step(range(30))
    own = learner.collector.replay
    other = Replay(100, 0.6, n_step=5, gamma=0.99)
    other.add_part(*learner.collector.take_parts())
    drawn = []
    for replay in (own, other):
        torch.manual_seed(0)
        drawn.append(replay.draw(40)[1][:5])
    assert all(map(torch.equal, *drawn))


@pytest.mark.parametrize("algorithm", [coterie.PPO, coterie.IPPO])
def test_a_list_of_rewards_is_refused_with_a_remedy(algorithm):
    with pytest.raises(JobError, match="wrap it as a PettingZoo `ParallelEnv`"):
        validate_task(algorithm(partial(Still, reward=[1.0, 0.0])))


def test_a_lack_of_licences_names_the_number_of_copies():
    seats = [Still(), Still()]
    with pytest.raises(JobError, match="`num_environments` to 2"):
        validate_task(coterie.PPO(seats.pop))
