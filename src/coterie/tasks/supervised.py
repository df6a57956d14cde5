"""Supervised learning with any module, dataset and batch-mean loss.

Legend of shape suffixes: B samples of a batch, S samples of the whole test set.
"""

from __future__ import annotations

import functools
import math
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from statistics import fmean
from typing import Any, ClassVar, Protocol, Self, TypedDict, Unpack, runtime_checkable

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import default_collate

from coterie.config.task_specs import TEST_LOSS
from coterie.errors import CoterieError, JobError, UserCodeError, quoted
from coterie.machine.compute.torch_device import is_out_of_memory
from coterie.machine.dependencies.torch_modules import IGNORED, device_of, eval_mode
from coterie.tasks.base import DatasetTask
from coterie.tasks.constant import constants, isolated
from coterie.tasks.datasets.passes import Streamed, as_map_style, seeded_rng
from coterie.tasks.datasets.samples import (
    Collate,
    MapStyle,
    ScoreBatches,
    batches_between,
    built,
    gather,
    to_device,
)
from coterie.tasks.host_inputs import pair_to_device
from coterie.tasks.huggingface import LABELS, collate_rows, in_training_mode
from coterie.tasks.keras import (
    KerasLoss,
    KerasParts,
    WeightedTargets,
    wrap_keras_loss,
    wrap_keras_metric,
)
from coterie.tasks.loss_weights import cross_entropy_weight, has_class_weights, own_loss_weight
from coterie.tasks.missing_targets import (
    check_own_masking,
    incomplete_target,
    known_values,
    masked_mean,
    num_answered,
    unreduced_loss,
)
from coterie.tasks.mixed_precision import HALF_DTYPES
from coterie.tasks.outputs import extract_predictions, own_loss, predict_by_name
from coterie.types import Batch

MAX_BASELINE_VALUES = 1 << 26  # Test sets with more predicted values get no baseline.
NUM_SMALL_BATCHES, MAX_SMALL_BATCH = 24, 32
Criterion = Callable[[Any, Any], Tensor]
Predict = Callable[[nn.Module, Any], tuple[Any, Any]]


@runtime_checkable
class Meter(Protocol):
    """A metric that is updated batch by batch, like those of torchmetrics.

    >>> isinstance(len, Meter)
    False
    """

    def reset(self) -> None:
        """Discard all batches."""

    def update(self, predictions: Any, targets: Any, /) -> None:
        """Add one batch of CPU tensors."""

    def compute(self) -> Any:
        """Return a single number for all batches."""


Metric = Meter | Callable[[Any, Any], float]


class SupervisedOptions(TypedDict, total=False):
    """Optional arguments of a supervised task.

    >>> sorted(SupervisedOptions.__optional_keys__)
    ['collate', 'metrics', 'precision', 'predict', 'use', 'weight']
    """

    metrics: Mapping[str, Metric]  # higher is better
    collate: Collate | None
    predict: Predict | None
    weight: Callable[[Any], float] | None
    use: Mapping[str, Any] | None
    precision: str


def predict_pairs(model: nn.Module, data: Any) -> tuple[Any, Any]:
    """Return the predictions and targets for a batch of (inputs, targets).

    A mapping is passed to the model as keyword arguments, and its `labels` are the targets.

    >>> predict_pairs(nn.Identity(), [torch.ones(1), torch.zeros(1)])
    (tensor([1.]), tensor([0.]))
    """
    if isinstance(data, tuple | list) and len(data) == 2:
        inputs, targets = data
        return model(inputs), targets
    if isinstance(data, Mapping):
        return predict_by_name(model, data)
    size = f" of {len(data)}" if isinstance(data, tuple | list) else ""
    raise JobError(
        f"A batch must be (inputs, targets), but is of type {type(data).__name__}{size}. Pass "
        "`predict`, a function of (model, batch) that returns (predictions, targets)."
    )


def predict_weighted(model: nn.Module, data: Any) -> tuple[Any, Any]:
    """Return predictions and targets for a Keras loss, whose batches may add sample weights."""
    if isinstance(data, tuple | list) and len(data) == 3:
        inputs, targets, weight = data
        return model(inputs), WeightedTargets(targets, weight)
    return predict_pairs(model, data)


@dataclass(frozen=True, init=False, eq=False)
class Supervised(DatasetTask):
    """A task that trains a model on labelled samples.

    A batch is either (inputs, targets), or a mapping that is passed to the model as keyword
    arguments and has its targets under `labels`.

    Args:
        name: The name of the task and of its run.
        model: A module, which is copied, or a function that returns one.
        train: The training set, which is map-style or a stream, or a function that returns it.
        test: The test set, in the same form.
        loss: A function of (predictions, targets) that returns the mean over the batch. It is
            stored as the attribute `criterion`.

    Keyword Args:
        metrics: Metrics by name, for which higher is better. Each is a function of the predictions
            and targets of the whole test set, or an object with `reset`, `update` and `compute`.
        collate: A function that combines a list of samples into a batch.
        predict: A function of (model, batch) that returns (predictions, targets).
        weight: A function that returns the number of units, such as tokens, that a batch's loss is
            averaged over. It is needed only if these are not samples.
        use: How the trained model reads raw input, with the keys of `task.use` in a job file.
        precision: The precision of training, as `task.precision` in a job file.

    Raises:
        JobError: If an option is unknown, a dataset is empty, or the loss is not a mean.

    >>> pairs = torch.utils.data.TensorDataset(torch.eye(2), torch.tensor([0, 1]))
    >>> task = Supervised("eye", lambda: nn.Linear(2, 2), pairs, pairs)
    >>> task.loss(task.build(), task.fetch([1, 0])).shape
    torch.Size([])
    """

    kind: ClassVar[str] = "supervised"
    name: str
    model: nn.Module | Callable[[], nn.Module]
    train: MapStyle
    test: MapStyle
    criterion: Criterion
    metrics: Mapping[str, Metric]
    collate: Collate
    predict: Predict
    get_weight: Callable[[Any], float] | None
    # The scores of constant predictions. The next evaluation measures them if this is None.
    constant_scores: Sequence[Mapping[str, float]] | None = ()
    score_batch_size: int = 0

    # Written out, because the argument `loss` cannot be a field beside the method `loss`.
    def __init__(
        self,
        name: str,
        model: nn.Module | Callable[[], nn.Module],
        train: MapStyle | Callable[[], MapStyle],
        test: MapStyle | Callable[[], MapStyle],
        loss: Criterion = F.cross_entropy,
        **options: Unpack[SupervisedOptions],
    ) -> None:
        if unknown := options.keys() - SupervisedOptions.__optional_keys__:
            raise JobError(
                f"`Supervised` has no option {', '.join(unknown)}. Its options are metrics, "
                "collate, predict, weight, use and precision."
            )
        metrics = dict(options.get("metrics") or {})
        collate = options.get("collate")
        predict = options.get("predict")
        args: dict[str, Any] = {"model": model, "train": train, "test": test, "loss": loss}
        args["metrics"] = metrics
        args |= {key: options.get(key) for key in ("collate", "predict", "weight", "use")}
        args["precision"] = options.get("precision", "auto")
        self._set_fields(
            name=name,
            model=model,
            train=as_map_style("train", train),
            test=as_map_style("test", test),
            criterion=_require_mean_loss(loss),
            metrics=metrics,
            collate=collate or (collate_rows if loss is own_loss else default_collate),
            predict=predict or predict_pairs,
            get_weight=options.get("weight"),
            use=options.get("use"),
            precision=args["precision"],
            args=args,
        )

    @property
    def num_train(self) -> int:
        return len(self.train)

    @property
    def num_test(self) -> int:
        return len(self.test)

    def with_small_test_batches(self) -> Self:
        """Fix the test batches of a slow model, so that agents can divide every evaluation."""
        size = min(MAX_SMALL_BATCH, math.ceil(self.num_test / NUM_SMALL_BATCHES))
        self._set_fields(score_batch_size=size)
        return self

    def with_pretrained_model(self) -> Self:
        """Let `auto` choose mixed precision, and evaluate in small batches."""
        self._set_fields(auto_dtypes=HALF_DTYPES)
        return self.with_small_test_batches()

    @property
    def is_pipeline_safe(self) -> bool:
        """Whether a pipeline gives the same loss, which needs the default `loss` and `predict`."""
        has_own_loss = type(self).loss is not Supervised.loss or self.criterion is own_loss
        return not has_own_loss and self.predict is predict_pairs

    def build(self) -> nn.Module:
        """Create a new model, or copy the given one."""
        return in_training_mode(built("model", self.model))

    def under(self, model: nn.Module | Callable[[], nn.Module]) -> Supervised:
        """Return a task with the same data and loss, another model, and no `predict`."""
        return Supervised(
            self.name,
            model,
            self.train,
            self.test,
            self.criterion,
            metrics=self.metrics,
            collate=self.collate,
            weight=self.get_weight,
        )

    def fetch(self, indices: Sequence[int]) -> Batch:
        return Batch(gather(self.train, indices, self.collate), len(indices))

    @cached_property
    def _incomplete_target(self) -> Tensor | None:
        is_plain = self.predict is predict_pairs and self.collate is default_collate
        return incomplete_target(self.train, self.test) if is_plain else None

    @cached_property
    def _masked_loss(self) -> Criterion | None:
        """The loss for each value if some targets are NaN, which a step could not ask cheaply."""
        target = self._incomplete_target
        return None if target is None else unreduced_loss(self.criterion, target)

    def check_learning(self, model: nn.Module) -> Sequence[str]:
        """Say that missing targets are masked, or raise JobError if the loss would be NaN."""
        if self._masked_loss is not None:
            return [
                f"The targets of {self.name} that are NaN are left out of its loss and metrics."
            ]
        if self._incomplete_target is not None:
            check_own_masking(self.name, self.criterion, self._incomplete_target)
        return []

    @cached_property
    def is_weighted(self) -> bool:
        """Whether the loss is averaged over units other than samples, such as tokens."""
        if self.get_weight is not None or has_class_weights(self.criterion) or self._masked_loss:
            return True
        return self.criterion is own_loss and (
            own_loss_weight(nn.Identity(), self.fetch([0]).data) is not None
        )

    def weight(self, model: nn.Module, batch: Batch) -> float:
        """Return the number of samples or other units that a batch's loss is averaged over."""
        if self.get_weight is not None:
            return float(self.get_weight(batch.data))
        if self._masked_loss is not None:
            return num_answered(batch.data[-1])
        if self.criterion is own_loss:
            found = own_loss_weight(model, batch.data)
        else:
            found = cross_entropy_weight(self.criterion, self._given_targets(batch.data))
        return batch.size if found is None else found

    def _given_targets(self, data: Any) -> Any:
        """Return the targets of a batch, or None if only `predict` can find them."""
        if self.predict is not predict_pairs:
            return None
        return data.get(LABELS) if isinstance(data, Mapping) else data[-1]

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute the mean loss of the batch on the model's device."""
        return self._evaluate_batch(model, batch.data)[0]

    def judge(self, predictions: Any, targets: Any, device: torch.device) -> Tensor:
        """Compute the mean loss of predictions that are on `device`."""
        if isinstance(self.criterion, nn.Module):
            self.criterion.to(device)  # class weights have to be on the device of the predictions
        judged = predictions if self.criterion is own_loss else extract_predictions(predictions)
        if (unreduced := self._masked_loss) is None:
            return self.criterion(judged, targets)
        if isinstance(unreduced, nn.Module):
            unreduced.to(device)
        return masked_mean(unreduced, judged, targets)

    def score(self, model: nn.Module) -> dict[str, float]:
        """Evaluate each metric on the whole test set, and return them with `test_loss`.

        Metrics receive CPU tensors.
        """
        with eval_mode(model):
            return self.combine_scores(output for _, output in self.score_batches(model))

    @property
    def is_divisible(self) -> bool:
        """Whether agents can share an evaluation, which needs random access to the test set."""
        return type(self).score is Supervised.score and not isinstance(self.test, Streamed)

    def score_batches(
        self, model: nn.Module, bounds: Sequence[int] = ()
    ) -> Iterator[tuple[int, Any]]:
        """Yield each test batch's size with its summed loss, its weight and the metrics' inputs."""
        device = device_of(model)
        test = ScoreBatches(self.test, self.collate, device=device)
        if size := self.score_batch_size:
            test = ScoreBatches(self.test, self.collate, size, size, device)
        keras_parts = KerasParts(model)
        selected = batches_between(self.test, bounds, self.collate, device)
        seen: list[tuple[torch.Size, Tensor, float]] = []
        num_left = MAX_BASELINE_VALUES if self.constant_scores is None and not bounds else 0
        for num, data in selected if bounds else test:
            try:
                loss, *outputs = self._evaluate_batch(model, data)
            except Exception as error:
                if bounds or not (is_out_of_memory(error) and test.repeat_smaller(num)):
                    raise
                continue
            test.adapt([data, outputs], num)  # Large inputs have large activations.
            if self._masked_loss is not None:
                outputs = known_values(*outputs)
            weight = self.weight(model, Batch(data, num))  # 0 for a batch without labels
            loss_sum = keras_parts.total_loss(loss).item() * weight if weight else 0.0
            arguments = to_device(outputs, torch.device("cpu")) if self.metrics else ()
            if num_left > 0 and weight and all(isinstance(each, Tensor) for each in outputs):
                seen.append((outputs[0].shape, outputs[1].cpu(), weight))
                last = outputs[0], loss_sum / weight
                num_left -= outputs[0].numel() + 4 * outputs[1].numel()
            yield num, (loss_sum, weight, arguments)
        if seen:  # This precedes the model's metrics, so files that they write describe the model.
            self._keep_constants(self._score_constants(seen, *last) if num_left > 0 else ())

    def score_constants(self, outputs: Sequence[Any]) -> None:
        """Measure `constant_scores` from the outputs of a first evaluation that was divided."""
        if self.constant_scores is None and self.score_batch_size:
            seen = [(found.shape, targets, weight) for _, weight, (found, targets) in outputs]
            loss_sum, weight, (last, _) = outputs[-1]
            self._keep_constants(self._score_constants(seen, last, loss_sum / weight))

    def _keep_constants(self, scores: Iterable[dict[str, float]]) -> None:
        self._set_fields(constant_scores=(found := list[dict[str, float]]()))
        with suppress(Exception), seeded_rng(0), warnings.catch_warnings(action="ignore"):
            found.extend(scores)

    def _score_constants(
        self, seen: Sequence[Any], last: Tensor, last_loss: float
    ) -> Iterator[dict[str, float]]:
        """Evaluate constant predictions. A metric or loss that fails on them is left out."""
        shapes, targets, weights = zip(*seen, strict=True)
        loss = isolated(self.criterion)
        loss = loss.cpu() if isinstance(loss, nn.Module) else loss
        last = last.to("cpu", torch.promote_types(last.dtype, torch.float32))
        alike = torch.cat([each for each in targets if each.shape[1:] == targets[-1].shape[1:]])
        for constant in constants(last, alike, loss):
            batches = [(constant.expand(s), t) for s, t in zip(shapes, targets, strict=True)]
            with suppress(Exception):  # The model's own loss or its regularisers cannot be matched.
                if not abs(loss(last, targets[-1]) - last_loss) > 0.01 * abs(last_loss):  # or NaN
                    yield {TEST_LOSS: fmean([float(loss(*each)) for each in batches], weights)}
            for name, metric in self.metrics.items():
                with suppress(Exception):
                    (meter := _as_meter(isolated(metric))).reset()
                    for predictions, labels in batches:
                        meter.update(predictions.clone(), labels.clone())
                    yield {name: float(meter.compute())}

    def combine_scores(self, outputs: Iterable[Any]) -> dict[str, float]:
        """Compute the metrics and `test_loss` from the outputs of `score_batches`."""
        meters = {name: _as_meter(metric) for name, metric in self.metrics.items()}
        for name, meter in meters.items():
            self._call_metric(name, meter.reset)
        losses: list[float] = []
        weights: list[float] = []
        for loss_sum, weight, arguments in outputs:
            losses.append(loss_sum)
            weights.append(weight)
            for name, meter in meters.items():
                self._call_metric(name, meter.update, *arguments)
        found = {name: self._call_metric(name, meter.compute) for name, meter in meters.items()}
        scores = {name: _to_float(name, value) for name, value in found.items()}
        total = math.fsum(weights)
        return scores | {TEST_LOSS: math.fsum(losses) / total if total else math.nan}

    def _call_metric(self, metric: str, method: Callable[..., Any], *arguments: Any) -> Any:
        """Call a metric's method, and raise UserCodeError if it fails."""
        try:
            return method(*arguments)
        except CoterieError:
            raise
        except Exception as error:
            raise UserCodeError(
                f"{self.name}: The metric {metric} failed on the test set: "
                f"{quoted(error).rstrip('.')}. Fix it, or remove it."
            ) from error

    def _evaluate_batch(self, model: nn.Module, data: Any) -> tuple[Tensor, Any, Any]:
        device = device_of(model)
        takes_weights = self.predict is predict_pairs and isinstance(self.criterion, KerasLoss)
        predict = predict_weighted if takes_weights else self.predict
        is_pair = predict is predict_pairs
        data = pair_to_device(model, data, device) if is_pair else to_device(data, device)
        outputs, targets = self.in_precision(model, lambda: predict(model, data))
        loss = self.judge(outputs, targets, device)
        if isinstance(targets, WeightedTargets):  # as in `compile`, metrics are not weighted
            targets = targets.targets
        return loss, extract_predictions(outputs), targets


@dataclass
class _WholeSetMetric:
    """Adapts a function of the whole test set to `Meter` by keeping all batches."""

    function: Callable[[Any, Any], float]
    seen: list[tuple[Any, Any]] = field(default_factory=list)

    def reset(self) -> None:
        self.seen.clear()

    def update(self, predictions: Any, targets: Any, /) -> None:
        self.seen.append((predictions, targets))

    def compute(self) -> float:
        predictions, targets = zip(*self.seen, strict=True)
        return self.function(_concatenate(predictions), _concatenate(targets))


def _concatenate(parts: Sequence[Any]) -> Any:
    match parts[0]:
        case Tensor():
            return _join(parts)
        case Mapping():
            return {key: _concatenate([part[key] for part in parts]) for key in parts[0]}
        case tuple():
            return tuple(_concatenate(column) for column in zip(*parts, strict=True))
        case list():
            return [item for part in parts for item in part]
    raise JobError(
        f"Predictions and targets must be tensors, but one is of type {type(parts[0]).__name__}. "
        "Return tensors from `predict`, or use a metric with `reset`, `update` and `compute`."
    )


def _join(parts: Sequence[Tensor]) -> Tensor:
    """Concatenate batches, and pad narrower ones with -100 as Hugging Face's Trainer does."""
    widths = [max(sizes) for sizes in zip(*(part.shape[1:] for part in parts), strict=True)]
    if all(list(part.shape[1:]) == widths for part in parts):
        return torch.cat(list(parts))
    joined = parts[0].new_full((sum(map(len, parts)), *widths), IGNORED)
    start = 0
    for part in parts:
        stop = start + len(part)
        joined[(slice(start, stop), *map(slice, part.shape[1:]))] = part
        start = stop
    return joined


def _as_meter(metric: Metric) -> Meter:
    wrapped = wrap_keras_metric(metric)
    return wrapped if isinstance(wrapped, Meter) else _WholeSetMetric(wrapped)


def _to_float(name: str, value: Any) -> float:
    try:
        return float(value)
    except TypeError, ValueError, RuntimeError:
        raise UserCodeError(
            f"The metric {name} must return one number, but returned an object of type "
            f"{type(value).__name__}. Return a float or a one-element tensor."
        ) from None


def _require_mean_loss(loss: Criterion) -> Criterion:
    loss = wrap_keras_loss(loss)
    bound_arguments = loss.keywords if isinstance(loss, functools.partial) else {}
    reduction = bound_arguments.get("reduction", getattr(loss, "reduction", "mean"))
    if reduction in ("sum", "none"):
        raise JobError(
            f"The loss has reduction={reduction!r}, but it must be a mean over the batch, because "
            "agents are weighted by their samples. Use reduction='mean'."
        )
    return loss
