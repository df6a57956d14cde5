"""`coterie.join()`: a script's view of the agent that it runs on.

Started by `coterie run`, a script is one of several agents. Started by Python it runs alone, and
`prepare` returns its objects unchanged.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import replace
from numbers import Real
from pathlib import Path
from typing import Any, TypeVar, get_args

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from coterie.agents.user_loop.best_weights import SingleScores, as_numbers
from coterie.agents.user_loop.gradient_accumulation import wrap_for_accumulation
from coterie.agents.user_loop.gradient_clipping import clip_norm
from coterie.agents.user_loop.micro_batches import MicroBatchWeights
from coterie.agents.user_loop.multi_optimizer import optimizers_of
from coterie.agents.user_loop.rollouts import step_loader
from coterie.agents.user_loop.summed_loss import Reduction
from coterie.agents.user_loop.tracked_script import TrackedScript, open_run
from coterie.agents.user_loop.wrappers import DeviceLoader, PreparedObjects
from coterie.config.installed import installed_trackers
from coterie.errors import CheckpointError, JobError
from coterie.former_names import with_former_attributes
from coterie.machine.torch_device import best_device
from coterie.tasks.passes import Streamed
from coterie.training.serialization import copy_to_cpu, pack_state, unpack_state

T = TypeVar("T")
# Set where a script runs as one of several agents.
current_agent: ContextVar[Callable[[], ScriptAgent]] = ContextVar("current_agent")


@with_former_attributes
class ScriptAgent(ABC):
    """One agent, as its script uses it."""

    name: str
    things: PreparedObjects | None = None

    @property
    def device(self) -> str:
        """The device of the prepared model and batches."""
        return best_device()

    @property
    @abstractmethod
    def is_first(self) -> bool:
        """Whether this agent evaluates, prints and saves for all."""

    @property
    @abstractmethod
    def should_stop(self) -> bool:
        """Whether the run has ended, so that the script should end, too."""

    @abstractmethod
    def report_loss(self, loss: Tensor | float) -> None:
        """Report the loss of the current batch for the run's screen; this is optional."""

    @abstractmethod
    def weigh(self, weight: float) -> None:
        """Say what the loss of the current batch is a mean of, if not of its samples.

        Such as its number of tokens, or the sum of its class weights; before `loss.backward()`.
        Hugging Face's losses of tokens need no such call.
        """

    @abstractmethod
    def agree(self, value: T) -> T:
        """The value that the first agent passed, on every agent, as for stopping early.

        Every agent calls it equally often, in the same places of its epochs, and waits for the
        first agent's call. The value consists of numbers, strings, booleans, None, lists and dicts
        with strings as keys.

            stop = me.agree(me.is_first and evaluate(model) > 0.99)
            if stop:
                break
        """

    def clip_grad_norm_(self, *given: Any, max_norm: float | None = None) -> None:
        """Clip the agreed gradient to this norm in every step from now on.

        As `(max_norm)`, or `(model.parameters(), max_norm)`. Raises JobError for a part of them.
        """
        model = self._require_prepared().uncompiled_model
        self._set_max_norm(parse_max_norm(given if max_norm is None else (*given, max_norm), model))

    @abstractmethod
    def _track(self, trackers: str | Sequence[str]) -> None:
        """Have the run sent to these experiment trackers."""

    @abstractmethod
    def _set_max_norm(self, max_norm: float) -> None:
        """Clip before every step from now on."""

    @abstractmethod
    def _wrap(self, prepared: PreparedObjects, accumulate: int) -> dict[int, Any]:
        """The replacement of each prepared object, by id."""

    @abstractmethod
    def has_begun(self) -> bool:
        """Whether training with other agents has begun."""

    def prepare(
        self,
        *things: Any,
        accumulate: int = 1,
        reduction: Reduction = "auto",
        check_data: bool = True,
    ) -> tuple[Any, ...]:
        """Share a model, optimizers, a DataLoader and perhaps schedulers among the agents.

        Args:
            things: The model, its optimizers, the training loader and any schedulers.
            accumulate: The number of batches that make one optimizer step.
            reduction: Whether the loss is a "mean" or a "sum" over the batch. By default this is
                read from the autograd graph, for each term of the loss.
            check_data: Whether agents compare a few samples to check that they have the same data.

        Returns:
            The objects that the script uses in place of `things`, in the same order.

        Raises:
            JobError: If agents cannot share one of the objects.
        """
        if reduction not in get_args(Reduction):
            raise JobError(f'Unknown reduction {reduction!r}. Use "auto", "mean" or "sum".')
        if self.things is not None:
            raise JobError("expected one me.prepare in a script, found another; leave one out")
        if not isinstance(accumulate, int) or accumulate < 1:
            raise JobError(f"expected accumulate of 1 or more batches, found {accumulate!r}")
        prepared = PreparedObjects.of(things)
        self.things = replace(prepared, reduction=reduction, checks_data=check_data)
        self.things.model.to(self.device)
        for optimizer in optimizers_of(self.things.optimizer):
            if optimizer.state and self.device != "cpu":  # as Adagrad's from the start
                optimizer.load_state_dict(optimizer.state_dict())
        replacements = self._wrap(self.things, accumulate)
        return tuple(replacements.get(id(thing), thing) for thing in things)

    @abstractmethod
    def say(self, text: str, end: str = "\n") -> None:
        """Print a line on the run's screen; `end` counts where a script runs alone."""

    @abstractmethod
    def epochs(self, num: int) -> Iterator[int]:
        """The numbers of `num` epochs, from the current one of the other agents."""

    def rollouts(
        self, model: nn.Module, optimizer: Optimizer, num: int, num_steps: int
    ) -> Iterator[tuple[int, int]]:
        """In place of `prepare`: the number of each rollout, and this agent's part of its steps.

        The script takes these steps in its environments, and learns from them with its own
        optimizer. Between two rollouts, the agents' parameters are averaged.
        """
        self.things = PreparedObjects.of((model, optimizer, step_loader(num_steps)))
        return ((number, num_steps) for number in range(num))

    def print(self, *words: object, sep: str = " ", end: str = "\n", flush: bool = True) -> None:
        """Print a line on one agent alone; it is always flushed."""
        if self.is_first:
            self.say(sep.join(map(str, words)), end)

    def score(self, **metrics: Any) -> None:
        """Report held-out scores, as in `me.score(accuracy=0.9)`, of the model as it is now.

        The best weights by the first metric are kept in the run's folder as `best.safetensors`,
        whichever agents die meanwhile. Only the first agent's call counts.
        """
        model = self._require_prepared().uncompiled_model
        if self.is_first:
            self._report_scores(model, as_numbers(metrics))

    @abstractmethod
    def _report_scores(self, model: nn.Module, metrics: dict[str, float]) -> None:
        """Log scores, and keep the weights if they are the best."""

    def save(self, path: str | Path, **extras: Any) -> None:
        """Save model, optimizer, schedulers and plain values to a file, on one agent alone."""
        prepared = self._require_prepared()
        if not self.is_first:
            return
        state: dict[str, Any] = {
            "weights": prepared.uncompiled_model.state_dict(),
            "optimizer": prepared.optimizer.state_dict(),
        }
        if prepared.schedulers:
            state["scheduler"] = [each.state_dict() for each in prepared.schedulers]
        path = Path(os.path.realpath(path))  # a link stays one
        path.parent.mkdir(parents=True, exist_ok=True)
        partial_path = path.with_name(f".{path.name}.{os.getpid()}.partial")
        partial_path.write_bytes(pack_state(copy_to_cpu({**state, "extras": extras})))
        os.replace(partial_path, path)

    def load(self, path: str | Path) -> dict[str, Any]:
        """Load a file of `save` on every agent, before the first epoch; its plain values."""
        prepared = self._require_prepared()
        if self.has_begun():
            raise CheckpointError(
                "expected me.load before the first epoch, found it after; the agents hold the same "
                "parameters already, so load first"
            )
        try:
            state = unpack_state(Path(path).read_bytes())
            prepared.uncompiled_model.load_state_dict(state["weights"])
            prepared.optimizer.load_state_dict(state["optimizer"])
            saved = state.get("scheduler", [])
            saved = [saved] if isinstance(saved, dict) else saved  # the first release had one
            for scheduler, values in zip(prepared.schedulers, saved, strict=False):
                scheduler.load_state_dict(values)
        except (OSError, LookupError, RuntimeError, ValueError) as error:
            raise CheckpointError(
                f"expected a file of me.save for this model at {path}, found: {error}"
            ) from error
        return dict(state["extras"])

    def _require_prepared(self) -> PreparedObjects:
        if self.things is None:
            raise JobError(
                "expected me.prepare before me.score, me.save, me.load and me.clip_grad_norm_, "
                "found none; move it up"
            )
        return self.things


class SingleAgent(ScriptAgent):
    """The only agent: a script started by Python.

    >>> import torch
    >>> me = SingleAgent()
    >>> model, loader = nn.Linear(2, 1), DataLoader([0.5, 1.5])
    >>> sgd = torch.optim.SGD(model.parameters())
    >>> me.prepare(model, sgd, loader) == (model, sgd, loader) or torch.cuda.is_available()
    True
    """

    name = "alone"
    is_first = True
    should_stop = False
    _max_norm: float | None = None
    _weights: MicroBatchWeights | None = None
    _scores: SingleScores | None = None
    _trackers: Sequence[str] = ()

    def report_loss(self, loss: Tensor | float) -> None:
        """There is no screen to report to, but there may be trackers."""
        if isinstance(self._scores, TrackedScript):
            self._scores.report_loss(loss)

    def _track(self, trackers: str | Sequence[str]) -> None:
        self._trackers = installed_trackers(trackers)

    def weigh(self, weight: float) -> None:
        """It matters where several batches make one step."""
        if self._weights is not None:
            self._weights.state(weight)

    def agree(self, value: T) -> T:
        """Its own."""
        return value

    def say(self, text: str, end: str = "\n") -> None:
        """Print it."""
        print(text, end=end, flush=True)

    def epochs(self, num: int) -> Iterator[int]:
        """All epochs."""
        return iter(range(num))

    def _report_scores(self, model: nn.Module, metrics: dict[str, float]) -> None:
        self._scores = self._scores or SingleScores()
        self._scores.report(model, metrics)

    def _set_max_norm(self, max_norm: float) -> None:
        if self._max_norm is None:
            for optimizer in optimizers_of(self._require_prepared().optimizer):
                optimizer.register_step_pre_hook(self._clip)
        self._max_norm = max_norm

    def _clip(self, *_: object) -> None:
        assert self._max_norm is not None
        clip_norm(self._require_prepared().model.parameters(), self._max_norm)

    def _wrap(self, prepared: PreparedObjects, accumulate: int) -> dict[int, Any]:
        loader: DataLoader[Any] = prepared.loader
        if isinstance(loader.dataset, Streamed):
            prepared.validated()  # shuffled, it would be read from its start for every sample
        open_run.close()
        if self._trackers:
            self._scores = TrackedScript(prepared, accumulate, self._trackers)
        needs_wrapping = DeviceLoader.is_needed(loader, self.device)
        wrapped_loader: Any = DeviceLoader(loader, self.device) if needs_wrapping else loader
        if accumulate > 1:
            replacements, self._weights = wrap_for_accumulation(
                prepared, wrapped_loader, accumulate
            )
            return replacements
        return {id(loader): wrapped_loader} if needs_wrapping else {}

    def has_begun(self) -> bool:
        """Never: there are no others."""
        return False


def parse_max_norm(given: Sequence[Any], model: nn.Module) -> float:
    """The norm to clip to, given alone or after the parameters of the model.

    >>> model = nn.Linear(2, 1)
    >>> parse_max_norm([1.0], model), parse_max_norm([model.parameters(), 1], model)
    (1.0, 1.0)
    """
    *parameter_groups, max_norm = given or (None,)
    if isinstance(max_norm, Real) and len(parameter_groups) < 2:
        parameter_ids = {id(p) for group in parameter_groups for p in group}
        if not parameter_groups or parameter_ids >= {
            id(p) for p in model.parameters() if p.requires_grad
        }:
            return float(max_norm)
    raise JobError(
        "expected me.clip_grad_norm_(max_norm), or all parameters of the prepared model before it, "
        f"found {', '.join(type(value).__name__ for value in given) or 'nothing'}; to clip a part, "
        "use torch.nn.utils.clip_grad_norm_ in every step"
    )


def join(track: str | Sequence[str] = ()) -> ScriptAgent:
    """This agent: one of several, or the only one. `track` names experiment trackers.

    >>> join().is_first
    True
    """
    agent = current_agent.get(SingleAgent)()
    if track:
        agent._track(track)
    return agent
