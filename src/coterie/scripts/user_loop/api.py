"""`coterie.join()` and the object that it returns to a training script.

Under `coterie run`, a script is one of several agents. Started with plain Python, it trains alone.
"""

from __future__ import annotations

import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import replace
from numbers import Real
from pathlib import Path
from typing import Any, TypeVar, get_args

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from coterie.config.installed import installed_trackers
from coterie.errors import CheckpointError, JobError
from coterie.machine.compute.precision import slow_dtype_warning
from coterie.machine.compute.torch_device import best_device, device_for
from coterie.machine.dependencies.torch_modules import device_of
from coterie.machine.files.atomic_file import atomic_write
from coterie.migrations.checkpoints import migrate_saved_file
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.scripts.user_loop.batches.drawn_batches import DrawnSamples, drawn_loader
from coterie.scripts.user_loop.losses.summed_loss import Reduction
from coterie.scripts.user_loop.proxies import step_loader
from coterie.scripts.user_loop.state.registered_state import RegisteredState
from coterie.scripts.user_loop.steps.gradient_accumulation import (
    AccumulatingLoader,
    wrap_for_accumulation,
)
from coterie.scripts.user_loop.steps.multi_optimizer import optimizers_of
from coterie.scripts.user_loop.steps.script_calls import clip_norm
from coterie.scripts.user_loop.tracked_script import SingleScores, TrackedScript, open_run
from coterie.scripts.user_loop.wrappers import DeviceLoader, PreparedObjects
from coterie.tasks.datasets.passes import Streamed
from coterie.training.serialization import copy_to_cpu, pack_state, unpack_state

T = TypeVar("T")
# Set where a script runs as one of several agents.
current_agent: ContextVar[Callable[[], ScriptAgent]] = ContextVar("current_agent")


class ScriptAgent(ABC):
    """Connects a training script to its run. Call `coterie.join()` to get one."""

    name: str
    things: PreparedObjects | None = None
    keeps_device = False  # whether a model on the CPU is there by the script's choice

    def __init__(self) -> None:
        self._registered = RegisteredState()
        self._model_device: str | None = None

    @property
    def device(self) -> str:
        """The device of the prepared model and batches."""
        return self._model_device or best_device()

    @property
    @abstractmethod
    def is_first(self) -> bool:
        """Whether this is the one agent that should evaluate, print and save.

        Another agent takes over when this one fails or is left idle, so do not store the value.
        """

    @property
    @abstractmethod
    def should_stop(self) -> bool:
        """Whether the run has ended, in which case the script should leave its loop.

        Once a script has read this, Ctrl-C and SIGTERM no longer interrupt it, and its code after
        the loop also runs if the model is unfinished.
        """

    @abstractmethod
    def report_loss(self, loss: Tensor | float) -> None:
        """Report the loss of the current batch for the screen and for trackers.

        This is optional. By default, Coterie reports the tensor on which `backward()` was called.

        Args:
            loss: A number, or a tensor with one element.
        """

    @abstractmethod
    def weigh(self, weight: float) -> None:
        """Set the weight of the current batch if its loss is not a mean over samples.

        Call this before `loss.backward()`. The token losses of Hugging Face models do not need it.

        Args:
            weight: The number that the loss was divided by, such as the number of tokens or the sum
                of the class weights.

        Raises:
            TrainingError: If the backward pass has already run.
        """

    @abstractmethod
    def agree(self, value: T) -> T:
        """Broadcast a value from the first agent, for example to stop early.

        Every agent must make the same calls in each epoch, and waits for the first agent::

            if me.agree(me.is_first and evaluate(model) > 0.99):
                break

        Args:
            value: A number, string, boolean or None, or a list or string-keyed dict of these.

        Returns:
            The value that the first agent passed.

        Raises:
            JobError: If the value has another type, or the first epoch has not begun.
        """

    def gather(self, tensor: Tensor) -> Tensor:
        """Concatenate a tensor over the agents, for a loss that needs the whole batch.

        Gradients flow back to every agent. All agents must make the same calls in a training step.
        During evaluation, and in a loop that sees whole batches, the tensor is returned unchanged.

        Args:
            tensor: A tensor whose first dimension runs over this agent's part of the batch.

        Returns:
            The rows of all agents, in the same order on every agent and in every call of a step.

        Raises:
            JobError: If the reduction is declared and the run may take local steps. Use `--exact`.
        """
        return tensor

    def clip_grad_norm_(self, *given: Any, max_norm: float | None = None) -> None:
        """Clip the norm of the combined gradient in every step from now on.

        Args:
            given: Either `max_norm` alone, or `model.parameters()` and `max_norm`.
            max_norm: The largest norm, if it is not passed by position.

        Raises:
            JobError: If only some of the model's trainable parameters are passed.
        """
        model = self._require_prepared().uncompiled_model
        self._set_max_norm(parse_max_norm(given if max_norm is None else (*given, max_norm), model))

    @abstractmethod
    def _track(self, trackers: str | Sequence[str]) -> None:
        """Send the run to these experiment trackers."""

    @abstractmethod
    def _set_max_norm(self, max_norm: float) -> None:
        """Clip before every step from now on."""

    @abstractmethod
    def _wrap(self, prepared: PreparedObjects, accumulate: int) -> dict[int, Any]:
        """Return the replacement of each prepared object, keyed by its `id`."""

    @abstractmethod
    def has_begun(self) -> bool:
        """Return whether training with other agents has begun."""

    def prepare(
        self,
        *things: Any,
        accumulate: int = 1,
        reduction: Reduction = "auto",
        check_data: bool = True,
        stable_shares: bool | None = None,
    ) -> tuple[Any, ...]:
        """Share models, their optimizers, a DataLoader and any schedulers among the agents.

        Args:
            things: The models, their optimizers, the training loader and any schedulers.
            accumulate: The number of batches that make one optimizer step.
            reduction: Declares that the loss is a "mean" or a "sum" over independent samples, so
                that the loop may receive only this agent's samples. By default, the loop sees
                whole batches. With "other", the model does too.
            check_data: Whether agents check that they have the same data.
            stable_shares: Whether the loop receives only this agent's rows, and the same ones of
                every batch, so that it can carry their state between batches. With a declared
                reduction, the default is True for a model with recurrent layers and a loader
                without `shuffle=True`.

        Returns:
            The objects that the script uses in place of `things`, in the same order.

        Raises:
            JobError: If agents cannot share one of the objects.
        """
        if reduction not in get_args(Reduction):
            raise JobError(
                f'Unknown reduction {reduction!r}. Use "auto", "mean", "sum" or "other".'
            )
        if self.things is not None:
            raise JobError(
                "The script calls me.prepare more than once. Pass all objects in one call."
            )
        if not isinstance(accumulate, int) or accumulate < 1:
            raise JobError(f"`accumulate` must be an integer of at least 1, but is {accumulate!r}.")
        prepared = PreparedObjects.of(things)
        self.things = replace(
            prepared, reduction=reduction, checks_data=check_data, stable_shares=stable_shares
        )
        self._model_device = self._choose_device(self.things.model)
        _move_model(self.things.model, self.device)
        for optimizer in optimizers_of(self.things.optimizer):
            if optimizer.state and self.device != "cpu":  # as Adagrad's from the start
                optimizer.load_state_dict(optimizer.state_dict())
        replacements = self._wrap(self.things, accumulate)
        loader = prepared.loader
        if isinstance(samples := loader.dataset, DrawnSamples):
            replacements[id(loader)] = samples.as_function(replacements.get(id(loader), loader))
        return tuple(replacements.get(id(thing), thing) for thing in things)

    def _choose_device(self, model: nn.Module) -> str:
        own = device_of(model)
        is_chosen = self.keeps_device or own.type not in ("cpu", "meta")
        return str(own) if is_chosen else device_for(model, best_device())

    def batches(self, get_batch: Callable[..., Any], batch_size: int) -> DataLoader[Any]:
        """Wrap a function that draws random batches, so that `prepare` takes it as the loader.

        `prepare` then returns a function with the same arguments, which gives this agent's rows of
        the next batch. Under `torch.no_grad()`, it calls the original function.

        Args:
            get_batch: A function that returns a tensor, or a tuple, list or dict of tensors. It
                must draw with the global CPU generator of torch, NumPy or `random`.
            batch_size: The first dimension of these tensors.

        Returns:
            The object to pass to `prepare`.
        """
        return drawn_loader(get_batch, batch_size)

    def register_state(self, **objects: Any) -> None:
        """Register state of the script that Coterie cannot restore by itself.

        The objects are saved in the run's checkpoints, and are restored in place on an agent that
        joins late or resumes. Call this before the first epoch::

            progress = {"best_loss": math.inf, "bad_epochs": 0}
            me.register_state(progress=progress, ema=ema)

        Args:
            objects: Objects with `state_dict` and `load_state_dict`, or tensors, dicts, lists,
                dataclasses and `SimpleNamespace` objects that hold tensors and plain values.

        Raises:
            JobError: If an object cannot be restored, or training has already begun.
        """
        if self.has_begun():
            raise JobError(
                "The script calls me.register_state after training has begun. Call it before the "
                "first epoch."
            )
        self._registered.add(objects)

    @abstractmethod
    def say(self, text: str, end: str = "\n") -> None:
        """Print a line from this agent on the run's screen.

        Args:
            text: The line to print.
            end: The line ending, which is used only if the script runs alone.
        """

    @abstractmethod
    def epochs(self, num: int) -> Iterator[int]:
        """Iterate over epoch numbers, like `range(num)`.

        An agent that joins late or resumes starts at the epoch that the run has reached.

        Args:
            num: The number of epochs in this loop. A second loop counts from 0 again.

        Returns:
            An iterator that also stops when the run has ended.
        """

    def rollouts(
        self, model: nn.Module, optimizer: Optimizer, num: int, num_steps: int
    ) -> Iterator[tuple[int, int]]:
        """Share the rollouts of a reinforcement learning script. Call this instead of `prepare`.

        The script takes its share of the steps in its own environments, and trains on them with its
        own optimizer. The agents average their parameters between rollouts.

        Args:
            model: The networks whose parameters are averaged.
            optimizer: The optimizer that the script steps.
            num: The number of rollouts.
            num_steps: The number of environment steps in a rollout, over all agents.

        Returns:
            An iterator over pairs of the rollout's number and this agent's number of steps.
        """
        self.things = PreparedObjects.of((model, optimizer, step_loader(num_steps)))
        return ((number, num_steps) for number in range(num))

    def print(self, *words: object, sep: str = " ", end: str = "\n", flush: bool = True) -> None:
        """Print like the built-in `print`, but only on the first agent, and always flush."""
        if self._may_print():
            self.say(sep.join(map(str, words)), end)

    def _may_print(self) -> bool:
        return self.is_first

    def score(self, **metrics: Any) -> None:
        """Report evaluation metrics of the current model, as in `me.score(accuracy=0.9)`.

        The weights with the highest value of the first metric are saved as `best.safetensors` in
        the run's folder, even if agents fail. The metric `test_loss` decides only if there is no
        other, and then its lowest value is best. Only the first agent's call counts.

        Args:
            metrics: Numbers, or tensors with one element.

        Raises:
            JobError: If there is no metric, or a value is not a number.
        """
        model = self._require_prepared().uncompiled_model
        if self.is_first:
            self._report_scores(model, as_numbers(metrics))

    @abstractmethod
    def _report_scores(self, model: nn.Module, metrics: dict[str, float]) -> None:
        """Log scores, and keep the weights if they are the best."""

    def save(self, path: str | Path, **extras: Any) -> None:
        """Save the model, the optimizer and the schedulers. Only the first agent writes the file.

        Args:
            path: The file to write.
            extras: Further plain values to save, which `load` returns.
        """
        prepared = self._require_prepared()
        if not self._may_save():
            return
        state: dict[str, Any] = {
            "weights": prepared.uncompiled_model.state_dict(),
            "optimizer": prepared.optimizer.state_dict(),
        }
        if prepared.schedulers:
            state["scheduler"] = [each.state_dict() for each in prepared.schedulers]
        path = Path(os.path.realpath(path))  # a link stays one
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(path) as partial_path:
            partial_path.write_bytes(pack_state(copy_to_cpu({**state, "extras": extras})))

    def _may_save(self) -> bool:
        return self.is_first

    def load(self, path: str | Path) -> dict[str, Any]:
        """Load a file that `save` wrote. Call this on every agent before the first epoch.

        Args:
            path: The file to read.

        Returns:
            The extra values that were passed to `save`.

        Raises:
            CheckpointError: If the file does not fit the model, or training has already begun.
        """
        prepared = self._require_prepared()
        if self.has_begun():
            raise CheckpointError(
                "The script calls me.load after training has begun, when the agents already "
                "share their parameters. Call it before the first epoch."
            )
        try:
            state = migrate_saved_file(unpack_state(Path(path).read_bytes()))
            prepared.uncompiled_model.load_state_dict(state["weights"])
            prepared.optimizer.load_state_dict(state["optimizer"])
            saved = state.get("scheduler", [])
            for scheduler, values in zip(prepared.schedulers, saved, strict=False):
                scheduler.load_state_dict(values)
        except (OSError, LookupError, RuntimeError, ValueError) as error:
            raise CheckpointError(
                f"Cannot load {path} ({error}). Pass a file that me.save wrote for this model."
            ) from error
        return dict(state["extras"])

    def _require_prepared(self) -> PreparedObjects:
        if self.things is None:
            raise JobError(
                "Call me.prepare before me.score, me.save, me.load and me.clip_grad_norm_."
            )
        return self.things


class SingleAgent(ScriptAgent):
    """The agent of a script that was started with plain Python.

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
    _accumulating: AccumulatingLoader | None = None
    _scores: SingleScores | None = None
    _trackers: Sequence[str] = ()

    def report_loss(self, loss: Tensor | float) -> None:
        if isinstance(self._scores, TrackedScript):
            self._scores.report_loss(loss)

    def _track(self, trackers: str | Sequence[str]) -> None:
        self._trackers = installed_trackers(trackers)

    def weigh(self, weight: float) -> None:
        if self._accumulating is not None:
            self._accumulating.weigh(weight)

    def agree(self, value: T) -> T:
        return value

    def say(self, text: str, end: str = "\n") -> None:
        print(text, end=end, flush=True)

    def epochs(self, num: int) -> Iterator[int]:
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
        if warning := slow_dtype_warning(prepared.model):
            print(f"{WARNING_PREFIX}{warning}", file=sys.stderr, flush=True)
        if self._trackers:
            self._scores = TrackedScript(prepared, accumulate, self._trackers)
        needs_wrapping = DeviceLoader.is_needed(loader, self.device)
        wrapped_loader: Any = DeviceLoader(loader, self.device) if needs_wrapping else loader
        if accumulate > 1:
            replacements, self._accumulating = wrap_for_accumulation(
                prepared, wrapped_loader, accumulate
            )
            return replacements
        return {id(loader): wrapped_loader} if needs_wrapping else {}

    def has_begun(self) -> bool:
        return False


def _move_model(model: nn.Module, device: str) -> None:
    """Move a model to one device, with a warning if the script has put layers on another GPU."""
    before = {each.device for each in model.parameters() if not each.is_cpu}
    model.to(device)
    if left := sorted(map(str, before - {device_of(model)})):
        print(
            f"{WARNING_PREFIX}me.prepare has moved layers from {' and '.join(left)} to "
            f"{device_of(model)}, because an agent trains its model on one device. Put the whole "
            "model on one device, and pass only the models that you train to me.prepare.",
            file=sys.stderr,
            flush=True,
        )


def parse_max_norm(given: Sequence[Any], model: nn.Module) -> float:
    """Return `max_norm` from the arguments of `clip_grad_norm_`.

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
        "me.clip_grad_norm_ takes (max_norm) or (model.parameters(), max_norm), but got "
        f"{', '.join(type(value).__name__ for value in given) or 'nothing'}. To clip only some "
        "parameters, call torch.nn.utils.clip_grad_norm_ in every step."
    )


def join(track: str | Sequence[str] = ()) -> ScriptAgent:
    """Connect a training script to the run that started it.

    The script also works with plain Python, and then trains alone. With other agents, Coterie
    replaces `Tensor.backward`, `torch.save` and torch's gradient clipping functions for the whole
    process.

    Args:
        track: The experiment trackers that receive the run, such as "tensorboard" or "mlflow".

    Returns:
        The agent, which scripts usually call `me`.

    >>> join().is_first
    True
    """
    agent = current_agent.get(SingleAgent)()
    if track:
        agent._track(track)
    return agent


def as_numbers(metrics: Mapping[str, object]) -> dict[str, float]:
    """Convert the metrics of `me.score` to floats, or raise JobError.

    >>> from torch import Tensor
    >>> as_numbers({"accuracy": Tensor([0.5])})
    {'accuracy': 0.5}
    """
    try:
        numbers = {name: float(value) for name, value in metrics.items()}  # type: ignore[arg-type]
    except (TypeError, ValueError, RuntimeError) as error:
        raise JobError(
            "me.score takes numbers, as in me.score(accuracy=0.9), but got another value "
            f"({error})."
        ) from error
    if not numbers:
        raise JobError("me.score needs at least one metric, as in me.score(accuracy=0.9).")
    return numbers
