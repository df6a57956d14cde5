"""Evaluates a snapshot of a policy step by step, so that it can pause and agents can share it."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping
from dataclasses import asdict
from statistics import fmean
from typing import Any, TypeGuard

import torch
from torch import Tensor, nn

from coterie.config.best_metric import CHECK, CHECK_EPISODES
from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.dependencies.torch_modules import device_of
from coterie.runs.limits import evaluation_time_s
from coterie.tasks.collecting import check_goals, goals_of
from coterie.tasks.environments.make import is_array_native
from coterie.tasks.multi_agent.algorithms import IPPO, SelfPlay
from coterie.tasks.reinforcement.actor_critic import ActorCritic
from coterie.tasks.reinforcement.base import STEPS_PER_EVALUATION, ReinforcementTask, seed_of
from coterie.tasks.reinforcement.episodes import SAMPLED, Episodes, Stepping
from coterie.tasks.reinforcement.evaluation import (
    MIN_CONFIRMING,
    MIN_EPISODES,
    Evaluation,
    EvaluationRules,
    Trial,
)
from coterie.tasks.reinforcement.evaluation_schedule import (
    EVALUATION_FRACTION,
    EvaluationSchedule,
    Occasion,
)
from coterie.tasks.reinforcement.networks import suitable_threads
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.reinforcement.ppo import PPO
from coterie.training.baseline import Baseline
from coterie.training.random_state import RandomState

MIN_BUDGET_STEPS = 500  # of a required evaluation
UNWATCHED_INTERVAL_STEPS = 2_000
TIME_MARGIN = 2.0  # Evaluation episodes may be longer than those of training.
NUM_EPISODES = "episodes"  # the metric that shows the size of an evaluation
DECIDING_METRICS = ("return", "success")


class TrialPlayer:
    """Plays trials with its own copy of a model and its own random state."""

    def __init__(self, task: ReinforcementTask, model: nn.Module) -> None:
        self.trials: list[Trial] = []
        self._task = task
        self._model = model
        self._random_state = RandomState(str(device_of(model)))
        self._running: Stepping[Episodes] | None = None
        self._finished: list[tuple[Trial, Episodes]] = []
        self._num_steps = 0

    @functools.cached_property
    def snapshot(self) -> nn.Module:
        """The model that plays."""
        with fork_random_state():
            return self._task.build().to(device_of(self._model)).eval()

    def load(self, weights: Mapping[str, Tensor]) -> Trial:
        """Copy weights into the snapshot, and return their first trial."""
        task = self._task
        self.assign([])
        self.snapshot.load_state_dict(weights)
        num = 1
        if task.environment_source.options.needs_subprocesses():  # They step at the same time.
            num = min(task.num_environments, task.test_episodes, MIN_CONFIRMING)
        return Trial(seed_of(self.snapshot), num, getattr(self._model, "is_sampled", False))

    def assign(self, trials: list[Trial]) -> None:
        """Replace the trials to play. A running one continues if it is still the first."""
        if self._running is not None and trials[:1] != self.trials[:1]:
            self._running.close()
            self._running = None
        self.trials = trials

    def step(self, min_steps: int = 1) -> int:
        """Advance the first trial, and return the number of simulator steps that this took."""
        trial = self.trials[0]
        if self._running is None:
            if isinstance(self.snapshot, ActorCritic):
                self.snapshot.is_sampled = trial.is_sampled
            self._random_state.seed(trial.seed)
            self._running = self._task.stepping(self.snapshot, trial.num_episodes, trial.seed)
        num_steps = 0
        try:
            with self._random_state, torch.no_grad(), suitable_threads(self.snapshot):
                while num_steps < min_steps:
                    num_steps += next(self._running)
        except StopIteration as end:
            end.value.is_sampled = trial.is_sampled
            self._finished.append((trial, end.value))
            self.assign(self.trials[1:])
            self._random_state.release()
        self._num_steps += num_steps
        return num_steps

    def take_results(self) -> tuple[list[tuple[Trial, Episodes]], int]:
        """Return the finished trials and the number of steps since the last call."""
        results = self._finished, self._num_steps
        self._finished = []
        self._num_steps = 0
        return results


def has_simulator(task: object, collector: object) -> TypeGuard[ReinforcementTask]:
    """Return whether a task's steps may be costly, and it leaves its evaluation to Coterie."""
    if not isinstance(task, ReinforcementTask) or is_array_native(task.environment):
        return False
    base = PPO if isinstance(task, PPO) else ReinforcementTask
    methods = ("score", "confirm", "play")
    is_usual = all(getattr(type(task), name) is getattr(base, name) for name in methods)
    return is_usual and isinstance(getattr(collector, "episodes", None), OngoingEpisodes)


def repeat_evaluation(
    task: ReinforcementTask, model: nn.Module, metrics: Mapping[str, float]
) -> dict[str, float]:
    """Play the episodes again from which a model has got these metrics."""
    player = TrialPlayer(task, model)
    seed, size, _ = player.load(model.state_dict())
    seed += int(metrics.get(CHECK_EPISODES, 0)) // size
    seeds = range(seed, seed + int(metrics[NUM_EPISODES]) // size)
    player.assign([Trial(each, size, SAMPLED in metrics) for each in seeds])
    while player.trials:
        player.step()
    parts = (episodes for _, episodes in player.take_results()[0])
    return functools.reduce(lambda one, other: one.joined(other), parts).scores()


class PolicyEvaluator:
    """The evaluations of a learner whose environment is a simulator."""

    def __init__(
        self,
        task: ReinforcementTask,
        model: nn.Module,
        collector: Any,
        until: Mapping[str, float],
        baseline: Baseline,
    ) -> None:
        self.task = task
        self.copies = task.environment_source.options.copies
        self.training: OngoingEpisodes = collector.episodes
        self.player = TrialPlayer(task, model)
        self.schedule = EvaluationSchedule()
        self._model = model
        self._training_metrics = getattr(collector, "training_metrics", dict)
        self._until = until
        self._last_minutes: float | None = None  # of the run, at the last call of `is_last_chance`
        self._had_last_chance = False
        self._goals = goals_of(until)
        self._baseline = baseline
        # Self-play trains against other opponents than those of its evaluation.
        is_watched = not isinstance(task, SelfPlay) and self._goals.keys() == {"return"}
        self._target = self._goals["return"] if is_watched else None

    @property
    def is_adaptive(self) -> bool:
        """Whether the task leaves the times and sizes of its evaluations to the schedule."""
        task = self.task
        return (
            not task.steps_per_evaluation and task.test_episodes <= ReinforcementTask.test_episodes
        )

    def occasion(self, num_epochs: float) -> Occasion | None:
        """Return the evaluation that is due after this much training."""
        self.schedule.add_training(self.training.take_ended())
        interval_steps = self.task.steps_per_epoch
        trained_steps = round(num_epochs * interval_steps)
        if self._goals and self._target is None:  # Only evaluations can notice such a target.
            interval_steps = min(interval_steps, UNWATCHED_INTERVAL_STEPS)
        return self.schedule.occasion(trained_steps, interval_steps, self._target)

    def is_last_chance(self, minutes: float, step_s: float) -> bool:
        """Return True once, if an evaluation must begin now to end within the run's time limit.

        Call it before each rollout, with the run's minutes so far and the time of a step.
        """
        rollout_s = 60 * (minutes - (minutes if self._last_minutes is None else self._last_minutes))
        self._last_minutes = minutes
        limit = self._until.get("minutes", math.inf)
        needed_s = TIME_MARGIN * MIN_EPISODES * self.schedule.expected_length * step_s
        if self._had_last_chance or 60 * minutes + rollout_s < 60 * limit / 2:
            return False
        fits_afterwards = needed_s <= evaluation_time_s(self._until, limit)
        self._had_last_chance = (
            not fits_afterwards and 60 * (limit - minutes) < rollout_s + needed_s
        )
        return self._had_last_chance

    def begin(
        self, occasion: Occasion, num_epochs: float, weights: Mapping[str, Tensor], max_steps: float
    ) -> Evaluation:
        """Take a snapshot of these weights, and return an evaluation that fits `max_steps`."""
        task = self.task
        schedule = self.schedule
        schedule.add_training(self.training.take_ended())
        trained_steps = round(num_epochs * task.steps_per_epoch)
        budget_steps = EVALUATION_FRACTION * trained_steps
        if not self.is_adaptive:
            budget_steps = task.steps_per_evaluation or math.inf
        elif occasion == "routine":
            budget_steps = schedule.routine_steps(trained_steps, self._target)
        elif occasion == "required":
            budget_steps = min(STEPS_PER_EVALUATION, max(MIN_BUDGET_STEPS, budget_steps))
        rules = EvaluationRules(
            self._goals,
            task.test_episodes,
            min(budget_steps, max_steps / TIME_MARGIN),
            confirming_steps=schedule.confirming_steps(trained_steps),
            min_confirming=schedule.confirming_episodes(self._target),
            is_check=occasion == "check",
            spare_steps=schedule.spare_steps(trained_steps) if occasion == "check" else math.inf,
            expected_length=schedule.expected_length,
            training_returns=tuple(schedule.returns),
            best_length=schedule.best_length,
            may_sample=task.num_modes > 1,
        )
        schedule.begin(trained_steps)
        return Evaluation(rules, self.player.load(weights))

    def finish(self, evaluation: Evaluation) -> dict[str, float]:
        """Return the metrics of an evaluation, or nothing if its episodes say too little."""
        episodes = evaluation.result()
        if latest := episodes or evaluation.episodes:
            self.schedule.test_return = fmean(latest.returns)
            self.schedule.test_length = fmean(latest.lengths)
        if episodes is None:
            return {}
        metrics = self.task.metrics_of(episodes)
        check_goals(self._goals, metrics)
        self._baseline.set_scores("the start of training", self._first_scores())
        metrics |= {NUM_EPISODES: len(episodes.returns), **self._training_metrics()}
        if evaluation.confirming is not None and evaluation.is_done:
            scores = evaluation.confirming.scores()
            metrics |= {CHECK + name: scores[name] for name in DECIDING_METRICS if name in scores}
            metrics[CHECK_EPISODES] = len(evaluation.confirming.returns)
        return metrics

    def _first_scores(self) -> dict[str, float]:
        """Return a baseline from the first training episodes, which costs no further steps."""
        first = self.schedule.first_returns if self.schedule.has_seen_start else []
        averages_players = isinstance(self.task, IPPO) and not isinstance(self.task, SelfPlay)
        do_all_policies_tie = averages_players and all(abs(each) < 1e-6 for each in first)
        return {"return": fmean(first)} if first and not do_all_policies_tie else {}

    def evaluate(
        self,
        occasion: Occasion,
        num_epochs: float,
        get_left_s: Callable[[], float] = lambda: math.inf,
    ) -> dict[str, float]:
        """Evaluate the learner's model without other agents, for as long as time is left."""
        player = self.player
        max_steps = get_left_s() / self.copies.step_s if self.copies.step_s else math.inf
        evaluation = self.begin(occasion, num_epochs, self._model.state_dict(), max_steps)
        try:
            while not (evaluation.is_done or get_left_s() <= 0):
                player.assign(player.trials or evaluation.open_trials(num_players=1)[:1])
                player.step()
                finished, num_steps = player.take_results()
                self.schedule.spent_steps += num_steps
                for trial, episodes in finished:
                    evaluation.add(trial, episodes)
        finally:
            player.assign([])
        return self.finish(evaluation)

    def state(self) -> dict[str, Any]:
        return asdict(self.schedule)

    def restore(self, state: Mapping[str, Any]) -> None:
        self.player.assign([])
        self.schedule = EvaluationSchedule(**state)
