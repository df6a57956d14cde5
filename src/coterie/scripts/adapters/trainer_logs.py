"""Makes the figures that a Trainer logs cover all samples of their steps.

Each agent leaves its part of every step with the coordinator. In timed rounds, other agents may
still be training the samples of a step when this one logs it. The entry then waits until they have.
"""

from __future__ import annotations

import json
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from typing import Any, TypedDict

from torch import nn

from coterie.cluster.transport.control.step_losses import StepLosses, StepPart, Totals, add_totals
from coterie.errors import TrainingError
from coterie.scripts.adapters.shared_steps import SharedSteps
from coterie.scripts.adapters.step_gradient import Part
from coterie.scripts.adapters.trainer_callbacks import as_plain, going_back
from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.tasks.loss_weights import own_loss_weight

MAX_OPEN_STEPS = 200  # after which the figures are combined even without a log
NUM_KEPT_STEPS = 200  # after their log, because a slower agent may ask a new coordinator for them
POLL_INTERVAL_S = 1.0
MAX_ATTEMPTS = 2  # with all agents, for steps whose parts were lost together with a coordinator
TRL_TOKENS = "num_tokens"  # the only metric of TRL that is a running total
BATCH_MARK = "\t"  # between the name of a metric and the number of its micro-batch


class Interval(TypedDict):
    """Some steps whose figures are not yet known, and the log entry that follows them, if any."""

    start: int
    stop: int
    epoch: float | None
    entry: Any  # the logs and the other arguments of `Trainer.log`
    num_attempts: int


class TrainerFigures:
    """The metrics and counters that a Trainer or a trainer of TRL updates for each batch."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        counters = (
            (trainer, "current_flos"),
            (trainer, "_total_train_tokens"),
            (trainer.state, "num_input_tokens_seen"),
        )
        self._owners = {name: owner for owner, name in counters if hasattr(owner, name)}
        self.begin_step()

    @property
    def _trl_metrics(self) -> dict[str, list[float]]:
        is_trl = "_total_train_tokens" in self._owners
        return getattr(self._trainer, "_metrics", {}).get("train", {}) if is_trl else {}

    def counters(self) -> dict[str, float]:
        """Return the counters' values."""
        return {name: getattr(owner, name) for name, owner in self._owners.items()}

    def begin_step(self) -> None:
        """Note the counters before this agent trains."""
        self._before = self.counters()
        self._num_batches = 0
        self._means: dict[str, float] = {}
        self.weights: dict[str, float] = {}  # of those means among the parts of their micro-batches

    def end_batch(self, part: Part, inputs: Any) -> None:
        """Keep TRL's metrics for this agent's part of a micro-batch, with the weight of that part.

        TRL logs the mean over whole micro-batches, so the parts of each are combined first.
        """
        metrics = self._trl_metrics
        is_cut = bool(metrics) and 0 < len(part.own) < len(part.batch)
        num_tokens = _tokens_of_metrics(self._trainer.model, inputs) if is_cut else {}
        for name, values in metrics.items():
            if values:
                key = f"{name}{BATCH_MARK}{self._num_batches}"
                self._means[key] = sum(values) / len(values)
                self.weights[key] = num_tokens.get(name, len(part.own))
        metrics.clear()
        self._num_batches += 1

    def count(self, inputs: Any) -> None:
        """Count a batch that is trained outside the Trainer's loop."""
        self._trainer.current_flos += float(self._trainer.floating_point_ops(inputs))
        if count_tokens := getattr(self._trainer, "_track_num_input_tokens", None):
            count_tokens(inputs)

    def take(self) -> tuple[dict[str, float], dict[str, float]]:
        """Remove and return the means and the sums that this agent's batches have added."""
        metrics = self._trl_metrics
        means = {name: sum(each) / len(each) for name, each in metrics.items() if each}
        metrics.clear()
        means, self._means = means | self._means, {}
        sums = {name: value - self._before[name] for name, value in self.counters().items()}
        self.set_counters(self._before)
        return means, {name: value for name, value in sums.items() if value}

    def set_counters(self, values: dict[str, float]) -> None:
        """Set the counters."""
        for name, value in values.items():
            setattr(self._owners[name], name, value)

    def add_sums(self, sums: dict[str, float]) -> None:
        """Add the totals of all agents to the Trainer's counters."""
        counters = self.counters()
        self.set_counters({name: counters[name] + round(sums.get(name, 0)) for name in counters})
        self._trainer.store_flos()

    def set_means(self, means: dict[str, float]) -> None:
        """Provide the metrics of all agents for the next log."""
        if TRL_TOKENS in means:
            means = {**means, TRL_TOKENS: self.counters().get("_total_train_tokens", 0)}
        self._trl_metrics.update({name: [value] for name, value in means.items()})


def _tokens_of_metrics(model: nn.Module, inputs: Any) -> dict[str, float]:
    """Return the divisors of those metrics of SFT and DPO that are means over tokens."""
    if "labels" in inputs or "completion_mask" not in inputs:
        num = own_loss_weight(model, inputs)
        return {} if num is None else {"entropy": num, "mean_token_accuracy": num}
    chosen, rejected = (float(each.sum()) for each in inputs["completion_mask"][:, 1:].chunk(2))
    return {
        "entropy": chosen + rejected,
        "mean_token_accuracy": chosen,
        "logits/chosen": chosen,
        "logits/rejected": rejected,
    }


class TrainerLogs:
    """The training figures of all agents. As in Trainer, all steps count equally."""

    def __init__(
        self, me: GroupAgent, steps: SharedSteps, trainer: Any, log: Callable[..., None]
    ) -> None:
        self._me = me
        self._steps = steps
        self._trainer = trainer
        self._log = log
        self.figures = TrainerFigures(trainer)
        self._own = StepLosses()  # of the steps whose figures some agent may still need
        self._sent_version = 0
        self._request_numbers = count()
        self._polled_s = 0.0
        self._open_step = steps.number
        self._pending: list[Interval] = []
        self._unlogged = Totals(means={}, counts={}, sums={})
        self._has_gap = False  # whether some of the unlogged steps are unknown
        self._total_loss = 0.0
        self._num_steps = 0

    def record(self) -> None:
        """Record the samples that this agent has trained in the open step."""
        means, sums = self.figures.take()
        share = self._steps.share
        gradient = self._steps.gradient
        if share is None or not share.fraction:
            return
        means = {**means, "loss": float(gradient.loss)}
        whole = StepPart(
            step=self._steps.number,
            start=share.start / share.total,
            stop=share.stop / share.total,
            weight=share.fraction if gradient.weight is None else gradient.weight,
            means={name: value for name, value in means.items() if math.isfinite(value)},
            weights=self.figures.weights,
            sums=sums,
            group_version=self._group_version,
        )
        parts = [*self._leased_parts(whole)] if self._me.is_timed else [whole]
        for part in parts:
            self._own.add(part)
        self._send(parts)

    def _leased_parts(self, whole: StepPart) -> Iterator[StepPart]:
        """Divide a batch of a timed round among the steps in which one machine would train it."""
        for step, start, stop, share in self._steps.leased_places():
            part = whole.portion(start, stop, share)
            yield part.model_copy(update={"step": step, "weight": stop - start})

    @property
    def _group_version(self) -> int:
        return self._me.member.membership.version if self._me.member else 0

    def _send(self, parts: list[StepPart]) -> None:
        if self._sent_version != self._group_version:  # A new group may have a new coordinator.
            self._sent_version = self._group_version
            parts = [*self._own]
        self._me.record_parts(parts)

    def after_step(self, needs_counters: bool) -> None:
        """Log the entries that have become complete, and update the counters if they are needed."""
        if needs_counters or self._steps.number % MAX_OPEN_STEPS == 0:
            self.close()
        elif self._pending and time.monotonic() > self._polled_s + POLL_INTERVAL_S:
            self._resolve()

    def close(self, entry: Any = None) -> None:
        """Combine the steps so far, and then log an entry. All agents call it at the same step."""
        steps = self._steps
        plain = json.loads(json.dumps(entry, default=as_plain))
        epoch = self._trainer.state.epoch
        start, self._open_step = self._open_step, steps.number
        self._pending.append(
            Interval(start=start, stop=steps.number, epoch=epoch, entry=plain, num_attempts=0)
        )
        if steps.is_between_barriers:
            return
        self._send([])
        steps.collect("figures", None)  # Afterwards, the coordinator has the parts of all agents.
        for interval in self._pending:
            interval["num_attempts"] += 1
        self._resolve()

    def finish(self) -> float:
        """Log the remaining entries, and return the mean loss of all steps."""
        for _ in range(MAX_ATTEMPTS):
            self.close()
        self._take_means()
        return self._total_loss / max(1, self._num_steps)

    def _resolve(self) -> None:
        ranges = [(each["start"], each["stop"]) for each in self._pending]
        found = [self._own.totals(range(*each)) for each in ranges]
        if None in found:
            self._send([])
            with suppress(TrainingError):  # The run has ended without this agent.
                found = self._me.recorded_totals(next(self._request_numbers), ranges)
        self._polled_s = time.monotonic()
        for totals in found:
            if totals is None and self._pending[0]["num_attempts"] < MAX_ATTEMPTS:
                break
            interval = self._pending.pop(0)
            self._own.forget_before(interval["stop"] - NUM_KEPT_STEPS)
            self._has_gap |= totals is None
            if totals is not None:
                self._add(totals)
            if interval["entry"] is not None:
                self._emit(interval)

    def _add(self, totals: Totals) -> None:
        add_totals(self._unlogged, totals)
        self.figures.add_sums(totals["sums"])
        self._total_loss += totals["means"].get("loss", 0.0)
        self._num_steps += totals["counts"].get("loss", 0)

    def _take_means(self) -> float:
        """Give the trainer the metrics of the unlogged steps, and return their loss."""
        totals, self._unlogged = self._unlogged, Totals(means={}, counts={}, sums={})
        sums = defaultdict[str, float](float)
        counts = Counter[str]()
        for key, value in totals["means"].items():
            name = key.partition(BATCH_MARK)[0]
            sums[name] += value
            counts[name] += totals["counts"][key]
        means = {name: value / counts[name] for name, value in sums.items()}
        loss = means.pop("loss", 0.0)
        self.figures.set_means({} if self._has_gap else means)
        return loss

    def _emit(self, interval: Interval) -> None:
        logs, args, options = interval["entry"]
        logs["loss"] = self._take_means()
        if not self._has_gap:
            state = self._trainer.state
            step = state.global_step - self._steps.number + interval["stop"]
            with going_back(state, step, interval["epoch"]):
                self._log(logs, *args, **options)
        self._has_gap = False

    def state_dict(self) -> dict[str, Any]:
        """Return what another script needs to continue the logs."""
        return {
            "logged_step": self._open_step,
            "total": self._total_loss,
            "num_steps": self._num_steps,
            "open": json.dumps([self._pending, self._unlogged, self._has_gap]),
            "counters": self.figures.counters(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue the logs of a peer or a checkpoint."""
        self._open_step = state["logged_step"]
        self._total_loss = state["total"]
        self._num_steps = state["num_steps"]
        if "open" in state:
            self._pending, self._unlogged, self._has_gap = json.loads(state["open"])
            self.figures.set_counters(state["counters"])
            self.figures.begin_step()
