"""Learners with a policy network. They share their policy and, if off-policy, their transitions.

Shape suffixes: K observations, B a batch of observations, A action dimensions, T transitions.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.experience_sharing import PRIORITY
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.separate.agents.acting.student import ActingStudent
from coterie.separate.agents.task_learner import StudentSettings
from coterie.tasks.reinforcement import DQN, Adam
from coterie.tasks.reinforcement.episodes import Episodes, play_episodes
from coterie.tasks.reinforcement.masks import call_policy, masked
from coterie.tasks.reinforcement.replay_task import ReplayCollector, ReplayTask, as_transitions
from coterie.training.learner import LearnerSetup
from coterie.types import Batch

MAX_DEMONSTRATIONS = 1024
NUM_IMITATION_STEPS = 200
IMITATION_RATE = 3e-3
IMITATION_BATCH = 128
VALUE_TEMPERATURE = 0.05  # values of choices lie far closer together than logits do
NUM_TRIAL_UPDATES = 8  # on received transitions, so that a test can show their effect
COLUMNS = ("observations", "actions", "rewards", "next_observations", "goes_on", "next_masks")


class NetworkStudent(ActingStudent):
    """A learner for DQN, SAC and PPO without a recurrent policy."""

    def __init__(self, setup: LearnerSetup, settings: StudentSettings) -> None:
        super().__init__(setup, settings)
        self._seen_K = torch.zeros(0)  # in its last test
        self._masks_KA: Tensor | None = None

    def _play(self, num_episodes: int, seed: int) -> Episodes:
        task = self._task
        policy = self._task.policy(self.model)
        seen: list[Tensor] = []
        masks: list[Tensor] = []
        random = torch.Generator().manual_seed(seed)
        num_calls = 0
        size = 1 + MAX_DEMONSTRATIONS // min(num_episodes, task.num_environments)

        def act(observations_B: Tensor, action_mask: Tensor | None = None) -> Tensor:
            """Choose actions, and keep a uniform sample of the observations in a reservoir."""
            nonlocal num_calls
            num_calls += 1
            is_full = len(seen) >= size
            at = int(torch.randint(num_calls, (), generator=random)) if is_full else len(seen)
            if at < size:
                seen[at : at + 1] = [observations_B.clone()]
                anything_BA = torch.ones(
                    len(observations_B), task.spaces.num_actions, dtype=torch.bool
                )
                masks[at : at + 1] = [anything_BA if action_mask is None else action_mask]
            return call_policy(policy, observations_B, action_mask)

        with eval_mode(self.model):
            episodes = play_episodes(
                act,
                task.environment_source,
                num_episodes,
                seed,
                max_environments=task.num_environments,
            )
        seen_K = torch.cat(seen)
        kept_K = torch.randperm(len(seen_K), generator=random)[:MAX_DEMONSTRATIONS]
        self._seen_K, self._masks_KA = seen_K[kept_K], torch.cat(masks)[kept_K]
        return episodes

    def demonstrations(self) -> Mapping[str, Tensor]:
        """Return observations from test episodes, with action probabilities or actions."""
        self.held_out()
        with eval_mode(self.model):
            outputs_KA = self._outputs(self._seen_K)
        spaces = self._task.spaces
        if spaces.is_discrete:
            outputs_KA = masked(outputs_KA.cpu(), self._masks_KA).softmax(1)
        elif spaces.is_bounded:
            outputs_KA = outputs_KA.clamp(-1, 1)
        return {"observations": self._seen_K, "actions": outputs_KA.cpu()}

    def imitate(self, demonstrations: Mapping[str, Tensor]) -> Tensor:
        """Return the parameters after training on demonstrations, and leave the model unchanged."""
        seen_K = demonstrations["observations"]
        wanted_KA = demonstrations["actions"]
        criterion = F.cross_entropy if self._task.spaces.is_discrete else F.mse_loss
        weights = self.weights()
        random = torch.Generator().manual_seed(self.num_steps)
        optimizer = Adam([p for p in self.model.parameters() if p.requires_grad], IMITATION_RATE)
        shape = (NUM_IMITATION_STEPS, IMITATION_BATCH)
        try:
            for drawn_B in torch.randint(len(seen_K), shape, generator=random):
                optimizer.zero_grad()
                outputs_BA = self._outputs(seen_K[drawn_B])
                torch.autograd.backward(criterion(outputs_BA, wanted_KA[drawn_B].to(outputs_BA)))
                optimizer.step()
            return self.vector()
        finally:
            self.model.load_state_dict(weights)

    def _outputs(self, observations_B: Tensor) -> Tensor:
        outputs_BA: Tensor = self.model(observations_B.to(device_of(self.model)))
        return outputs_BA / VALUE_TEMPERATURE if isinstance(self._task, DQN) else outputs_BA


class OffPolicyStudent(NetworkStudent):
    """A learner for DQN and SAC. Only accepted transitions enter its replay buffer."""

    def __init__(self, setup: LearnerSetup, settings: StudentSettings) -> None:
        super().__init__(setup, settings)
        self._replay = cast("ReplayCollector", self._learner.collector).replay
        self._received: tuple[list[Tensor], ...] = ()
        self._own_since = 0  # its steps when those of others last entered the replay
        self._transitions: dict[str, Tensor] = {}

    def step(self) -> float:
        for received in self._received:
            columns = [column.numpy() for column in received]
            next_masks_TA = columns[5] if len(columns) > 5 else None
            self._replay.add(*columns[:4], columns[4] == 0, next_masks_VA=next_masks_TA)
            self._own_since = self.num_samples_seen
        self._received = ()
        self._transitions = {}
        return super().step()

    def transitions(self) -> Mapping[str, Tensor]:
        """Return recent transitions, with their absolute TD errors as priorities."""
        if not self._transitions:
            num = min(self.settings.num_recent, self.num_samples_seen - self._own_since)
            columns = [torch.from_numpy(column) for column in self._replay.newest(num)]
            batch = self._batch(columns)
            with eval_mode(self.model), self._learner.random_state:
                self._task.loss(self.model, batch)
            self._transitions = dict(zip(COLUMNS, columns, strict=False))
            self._transitions[PRIORITY] = batch.data.errors_N.abs().cpu()
        return self._transitions

    def absorb(self, transitions: Mapping[str, Tensor]) -> None:
        """Queue transitions for the replay buffer, and train on them if they are to be tested."""
        actions_T = transitions["actions"]
        num_choices = self._task.spaces.num_actions
        if num_choices and ((actions_T < 0) | (actions_T >= num_choices)).any():
            raise KnowledgeUpdateError(
                f"The transitions contain actions outside 0 to {num_choices - 1}."
            )
        columns = [transitions[name] for name in COLUMNS if name in transitions]
        kept = self.snapshot()
        try:
            with self._learner.random_state:
                for _ in range(NUM_TRIAL_UPDATES if self.settings.plays_tests else 0):
                    self._update(columns)
        except Exception:
            self.restore(kept)
            raise
        self._received = (*self._received, columns)

    def _update(self, received: list[Tensor]) -> None:
        num = cast("ReplayTask", self._task).replay_batch
        drawn_B = torch.randint(len(received[0]), (num,))
        (_, own) = self._replay.draw(num)
        own_columns = [each for each in (*own[:5], own.next_masks_NA) if each is not None]
        mixed = [torch.cat([a[drawn_B], b]) for a, b in zip(received, own_columns, strict=False)]
        self._learner.update(self._batch(mixed))

    def _batch(self, columns: list[Tensor]) -> Batch:
        num = len(columns[0])
        device = device_of(self.model)
        return Batch(as_transitions(columns, torch.ones(num)).to(device), num)

    def snapshot(self) -> object:
        return self.weights(), copy.deepcopy(self._learner.optimizer.state_dict()), self._received

    def restore(self, kept: Any) -> None:
        weights, optimizer_state, self._received = kept
        self.model.load_state_dict(weights)
        self._learner.optimizer.load_state_dict(copy.deepcopy(optimizer_state))
