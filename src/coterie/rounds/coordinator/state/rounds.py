"""What the coordinator needs from a round protocol. `protocols/` has the three protocols."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping
from typing import ClassVar

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.waits import Steps, Wait


class Rounds(ABC):
    """Issues, ends and recovers the rounds of one run.

    A protocol has no state of its own, because issued rounds and open queues outlive the plan that
    began them. Other code calls its methods, or reads the attribute that names its reason.
    """

    exchanges_together: ClassVar[bool]
    """Whether the agents meet in each exchange, so that all of them wait for the slowest."""
    commits_in_order: ClassVar[bool]
    """Whether rounds are committed by their numbers, so that a number identifies a model."""
    holds_model_on_server: ClassVar[bool]
    """Whether the server holds the model, of which each agent has a copy of a different age."""
    steps_in_lockstep: ClassVar[bool]
    """Whether all agents begin each round together, and wait until the next one is issued."""
    evaluates_after_rounds: ClassVar[bool]
    """Whether an evaluation follows the issued rounds, instead of starting at once."""
    pauses_to_evaluate: ClassVar[bool]
    """Whether all agents stop training during an evaluation."""
    trains_while_regrouping: ClassVar[bool]
    """Whether the holders of the model keep training while newcomers receive it."""
    tolerates_wrong_estimates: ClassVar[bool]
    """Whether work follows the real speeds, so that a misjudged agent or link stops nobody."""
    measures_own_exchange: ClassVar[bool]
    """Whether the protocol times its exchanges, which the agents' step timings do not show."""
    scripts_meet_at_barriers: ClassVar[bool]
    """Whether the loops of scripts drift apart, and get the common weights only at barriers."""
    allows_trials: ClassVar[bool]
    """Whether a trial may swap one of its strategies for another for a few rounds."""

    # -- training ---------------------------------------------------------------------------------

    def batch_sizes(self, shares: Mapping[str, int]) -> Mapping[str, int]:
        """Return the batch sizes with which the agents train under the planner's shares."""
        return shares

    def sample_shares(self, shares: Mapping[str, int]) -> Mapping[str, int]:
        """Return the proportions in which agents with these shares consume the samples."""
        return shares

    @abstractmethod
    def prepare_plan(self, shares: Mapping[str, int]) -> Steps:
        """Take over from the previous plan, before the group is changed to fit the new one."""

    @abstractmethod
    def synchronize_scripts(self) -> Generator[Wait, None, bool]:
        """Let the users' scripts meet if they must before more rounds, and return whether so."""

    @abstractmethod
    def train(self, shares: Mapping[str, int]) -> Steps:
        """Issue work, and return when more is needed or the lifecycle has to act."""

    @abstractmethod
    def train_for(self, shares: Mapping[str, int], seconds: float) -> Steps:
        """Train with these shares for a while, and wait until that work is committed."""

    def tick(self) -> None:
        """Do what cannot wait until `train` returns."""
        return

    @abstractmethod
    def request_reports(self) -> None:
        """Make sure that the agents report every issued round."""

    @abstractmethod
    def wait_for_losses(self) -> Steps:
        """Wait until every agent has reported its losses in the committed rounds."""

    # -- evaluations and checkpoints --------------------------------------------------------------

    def is_model_unchanged(self) -> bool:
        """Return whether an evaluation is known to find the model that the last one found."""
        return False

    @abstractmethod
    def evaluate(self, request_scores: Callable[[], Wait], may_train: bool) -> Steps:
        """Request an evaluation and wait for it. `may_train` permits more rounds meanwhile."""

    @abstractmethod
    def record_evaluation(self, scores: messages.Scores) -> None:
        """Record how much training time an evaluation has cost."""

    def prepare_checkpoint(self) -> Steps:
        """Wait until the agents can save a state that matches the ledger."""
        yield from ()

    # -- failures ---------------------------------------------------------------------------------

    @abstractmethod
    def is_silence_harmless(self, name: str, silence_s: float) -> bool:
        """Return whether a silent agent may keep its work, because nobody is waiting for it.

        Suspecting the agent would discard its rounds and make it download the parameters again.
        """

    @abstractmethod
    def is_stuck_agent_blocking(self, are_others_stuck: bool, is_another_idle: bool) -> bool:
        """Return whether an agent whose computation is stuck holds up the rest of the group."""

    @abstractmethod
    def recover(self, old_members: set[str], is_takeover: bool) -> None:
        """Make the ledger agree with the group that was formed after a failure.

        In a takeover, an idle agent continues from the standby copy.
        """

    # -- stopping ---------------------------------------------------------------------------------

    def stop(self) -> None:
        """React at once to a request to stop the run."""
        return

    def prepare_last_steps(self) -> Steps:
        """Bring the scripts of a stopped run to the step in which they get SIGTERM."""
        yield from ()

    def train_last_steps(self, shares: Mapping[str, int]) -> Steps:
        """Give the scripts a few more steps in which to notice SIGTERM."""
        yield from ()
