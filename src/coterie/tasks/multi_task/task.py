"""Multi-task learning with a shared trunk and one head per task.

Legend of shape suffixes: M tasks.
"""

from __future__ import annotations

import copy
import math
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import partial
from itertools import accumulate, compress
from typing import Any, ClassVar, NamedTuple, cast

import torch
from torch import Tensor, nn

from coterie.config.task_specs import (
    BALANCE_VERSION,
    TEST_LOSS,
    TaskOwners,
    check_task_owners,
    splits_tasks,
)
from coterie.errors import JobError
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.tasks.base import DatasetTask, HeadTask, NamedTask
from coterie.tasks.datasets.passes import Streamed, Transformed
from coterie.tasks.datasets.samples import ModelSource, accept_single_sample, built, to_device
from coterie.tasks.huggingface import LABELS, in_training_mode
from coterie.tasks.inputs.pipeline import reading_part
from coterie.tasks.keras import keep_mask
from coterie.tasks.multi_task.network import MultiTaskNet, SingleTaskNet, call_trunk
from coterie.tasks.multi_task.tables import Table, TableColumn
from coterie.tasks.multi_task.weighing import (
    MIN_LOSS,
    Balance,
    FixedWeights,
    GradientConflictRule,
    LossStatistics,
    LossWeighting,
    resolve_balance,
)
from coterie.tasks.supervised import Supervised, predict_pairs
from coterie.types import Batch


class UnfitTask(NamedTuple):
    """A task that must be left out of a `MultiTask`, and the reason."""

    name: str
    reason: str


class SampleSource(NamedTuple):
    """A range of consecutively indexed samples: one task's dataset, or a shared table."""

    size: int  # including repeats
    tasks: tuple[str, ...]
    table: Table | None
    repeats: int = 1  # how often an epoch uses each sample


def check_names(parent: str, names: Sequence[str]) -> None:
    """Raise JobError for task names that cannot be used in parameter and metric names."""
    if not names:
        raise JobError(f"{parent}: There are no tasks. Add at least one.")
    for i, name in enumerate(names):
        if hasattr(nn.ModuleDict, name):
            raise JobError(
                f"{parent}: The task name {name!r} is reserved by torch. Rename the task."
            )
        if not name or set(name) & set("./") or name in names[:i]:
            raise JobError(
                f"{parent}: Task names must be unique and must not be empty or contain '.' or '/'. "
                f"Rename {name!r}{', which occurs twice' if name in names[:i] else ''}."
            )


def check_owners(place: TaskOwners, sources: Sequence[SampleSource], balance: Balance) -> None:
    """Raise JobError if the placement splits a table, or tasks that the balance compares."""
    if not isinstance(place, str):
        for source in sources:
            if len({frozenset(place[name]) for name in source.tasks}) > 1:
                raise JobError(
                    f"{' and '.join(source.tasks)} share a table, so they must be placed on the "
                    "same agents."
                )
    may_differ = len(sources) > 1 and splits_tasks(place)
    if may_differ and (isinstance(balance, GradientConflictRule) or balance.needs_all):
        raise JobError(
            f"The balance {balance} compares tasks, but they are placed on different agents. Use "
            "`equal`, `uncertainty` or fixed weights, or place the tasks everywhere."
        )


def check_any_remaining(
    parent: str, remaining: Collection[str], left_out: Mapping[str, str]
) -> None:
    """Raise JobError if no task is left, with the reason for each."""
    if not remaining:
        reasons = " ".join(f"{name}: {reason}" for name, reason in left_out.items())
        raise JobError(f"{parent}: None of the tasks can be trained. {reasons}")


def drop_left_out[T](setting: T, left_out: Collection[str]) -> T:
    """Remove the given tasks from a per-task setting, and return other settings unchanged.

    >>> drop_left_out({"a": 1, "b": 2}, ["b"]), drop_left_out("equal", ["b"])
    ({'a': 1}, 'equal')
    """
    if isinstance(setting, FixedWeights):
        return replace(setting, weights=drop_left_out(setting.weights, left_out))
    if not isinstance(setting, Mapping):
        return setting
    return cast("T", {name: value for name, value in setting.items() if name not in left_out})


def bind_to_columns(task: HeadTask | UnfitTask, tables: dict[Any, Table]) -> HeadTask | UnfitTask:
    """Replace a task's tables with its own columns of them. Tasks share equal tables."""
    if isinstance(task, UnfitTask):
        return task
    if isinstance(train := getattr(task, "train", None), Streamed | Transformed):
        raise JobError(
            f"{task.name}: A {type(train).__name__} dataset cannot be used with a shared trunk. "
            "Use a plain map-style dataset, or train this task on its own."
        )
    if not isinstance(task, Supervised):
        return task
    if task.predict is not predict_pairs:
        raise JobError(
            f"{task.name} cannot use `predict` with a shared trunk. Make `collate` return (inputs, "
            "targets) pairs instead."
        )
    columns: dict[str, Any] = {"train": task.train, "test": task.test}
    for role, dataset in columns.items():
        if isinstance(dataset, Table):
            table = tables.setdefault(task.args[role], dataset)
            columns[role] = column = table.column(task.name)
            if not len(column):
                return UnfitTask(task.name, f"The `{role}` table has no targets for this task.")
    return Supervised(
        task.name,
        task.model,
        **columns,
        loss=task.criterion,
        metrics=task.metrics,
        collate=task.collate,
    )


def collect_sources(tasks: Mapping[str, HeadTask]) -> Iterator[SampleSource]:
    """Yield the private datasets and shared tables in the order of the tasks."""
    tables = {n: t.train.table for n, t in tasks.items() if isinstance(t.train, TableColumn)}
    for name, task in tasks.items():
        sharing = tuple(other for other, table in tables.items() if table is tables.get(name))
        if not sharing:
            yield SampleSource(task.num_train, (name,), None)
        elif name == sharing[0]:
            yield SampleSource(len(tables[name]), sharing, tables[name])


def oversample(sources: Sequence[SampleSource]) -> Iterator[SampleSource]:
    """Repeat small sources, whose few samples in a batch would give large and noisy gradients.

    >>> [each.size for each in oversample([SampleSource(n, (), None) for n in (1000, 400, 10)])]
    [1000, 400, 100]
    """
    largest = max(source.size for source in sources)
    for source in sources:
        repeats = math.isqrt(largest // source.size)
        yield source._replace(size=source.size * repeats, repeats=repeats)


class SourceBatch(NamedTuple):
    """The inputs from one source, with the targets of each task.

    `answers` maps each task to its labelled rows (None for all rows) and their targets.
    """

    inputs: Any
    answers: Mapping[str, tuple[Tensor | None, Any]]
    size: int  # training samples, without the support samples of `Prototypes`
    by_keyword: bool = False  # whether the inputs are the trunk's keyword arguments


class TaskLoss(NamedTuple):
    """A task's mean loss on a batch, and the factor that corrects for unequal dataset sizes."""

    loss: Tensor
    scale: float


def encode_separately(trunk: nn.Module, groups: Sequence[SourceBatch]) -> Sequence[Any]:
    """Compute the features of each group with its own forward pass of the trunk."""
    return [call_trunk(trunk, group.inputs, group.by_keyword) for group in groups]


def encode_jointly(trunk: nn.Module, groups: Sequence[SourceBatch]) -> Sequence[Any]:
    """Compute the features of all groups in one forward pass if their inputs are compatible."""
    inputs = [group.inputs for group in groups]
    input_kinds = {
        (tensor.dtype, tensor.shape[1:]) if isinstance(tensor, Tensor) else None
        for tensor in inputs
    }
    if len(groups) < 2 or None in input_kinds or len(input_kinds) > 1:
        return encode_separately(trunk, groups)
    encoded = trunk(torch.cat(inputs))
    ends = list(accumulate(len(tensor) for tensor in inputs))
    return [
        select_rows(encoded, slice(end - len(tensor), end))
        for tensor, end in zip(inputs, ends, strict=True)
    ]


def select_rows(encoded: Any, selection: Tensor | slice) -> Any:
    """Select samples from the tensors of nested features, and keep the containers' types."""
    if isinstance(encoded, Tensor) and encoded.dim():
        return keep_mask(encoded, encoded[selection], lambda mask: mask[selection])
    if isinstance(encoded, tuple | list):
        make = getattr(encoded, "_make", type(encoded))
        return make(select_rows(part, selection) for part in encoded)
    if isinstance(encoded, Mapping):
        selected: Any = copy.copy(encoded)
        for key, part in encoded.items():
            selected[key] = select_rows(part, selection)
        return selected
    if is_dataclass(encoded):
        selected = copy.copy(encoded)
        for name in (each.name for each in fields(encoded)):
            object.__setattr__(selected, name, select_rows(getattr(encoded, name), selection))
        return selected
    return encoded


def is_finite(group: SourceBatch) -> bool:
    """Return whether a group's inputs are finite. Only floating-point tensors are checked.

    >>> [is_finite(SourceBatch(torch.tensor([x]), {}, 1)) for x in (1.0, torch.nan)]
    [True, False]
    """
    inputs = group.inputs
    if group.by_keyword:
        return all(is_finite(SourceBatch(each, {}, group.size)) for each in inputs.values())
    if not isinstance(inputs, Tensor) or not inputs.is_floating_point():
        return True
    return bool(inputs.sum().isfinite()) or bool(inputs.isfinite().all())


def has_single_sample(groups: Sequence[SourceBatch]) -> bool:
    """Return whether the trunk or a head may receive a batch of one sample.

    >>> answers = {"a": (None, torch.ones(3)), "b": (torch.tensor([2]), torch.ones(1))}
    >>> has_single_sample([SourceBatch(torch.ones(3), answers, 3)])
    True
    """
    return any(
        group.size == 1 or any(rows is not None and len(rows) == 1 for rows, _ in answers)
        for group in groups
        for answers in [group.answers.values()]
    )


def find_non_finite(losses: Mapping[str, TaskLoss]) -> list[str]:
    """Return the names of the tasks whose loss is not finite.

    >>> values = {"a": torch.tensor(1.0), "b": torch.tensor(torch.inf)}
    >>> find_non_finite({name: TaskLoss(value, 1) for name, value in values.items()})
    ['b']
    """
    if not losses:
        return []
    finite_M = torch.stack([task_loss.loss.detach() for task_loss in losses.values()]).isfinite()
    return list(compress(losses, (~finite_M).tolist()))


def drop_answers(groups: Sequence[SourceBatch], names: Collection[str]) -> list[SourceBatch]:
    """Remove the targets of some tasks, and then the groups that have no targets left.

    >>> group = SourceBatch(torch.ones(1), {"a": (None, 1), "b": (None, 2)}, 1)
    >>> [list(each.answers) for each in drop_answers([group], ["b"])]
    [['a']]
    >>> drop_answers([group], ["a", "b"])
    []
    """
    remaining = [
        group._replace(
            answers={name: answer for name, answer in group.answers.items() if name not in names}
        )
        for group in groups
    ]
    return [group for group in remaining if group.answers]


Encode = Callable[[nn.Module, Sequence[SourceBatch]], Sequence[Any]]

Losses = Mapping[str, TaskLoss]  # by task; tasks without samples in the batch are absent


@dataclass(frozen=True, init=False, eq=False)
class MultiTask(DatasetTask):
    """A task that trains several heads on a shared trunk.

    It minimises the weighted sum Σ λᵢLᵢ of the losses, or combines the tasks' gradients with a
    conflict rule. Tasks either have their own datasets or share a `Table`, in which targets may be
    missing. An epoch passes once over the largest dataset, and ⌊√k⌋ times over one that is k times
    smaller. Each loss is scaled so that Lᵢ is the mean over the task's own samples, even if the
    datasets differ in size and the agents' shares are unequal.

    A task without data is left out, and the attribute `left_out` holds the reason.

    Args:
        name: The name of the task and of its run.
        trunk: The shared module, which is copied, or a function that returns one.
        tasks: `Supervised` or `Prototypes` tasks. The model of each is its head, which maps the
            trunk's features to predictions.
        balance: A name such as "uncertainty" or "pcgrad", a weight for each task, a `LossWeighting`
            or a `GradientConflictRule`.
        place: Which agents train which task: "everywhere", "auto", or a list of agents for each
            task.
        priority: A number for each task. With `place="auto"`, higher priorities are placed first.
        use: How the trained model reads raw input, with the keys of `task.use` in a job file.

    Raises:
        JobError: If the arguments are invalid, or no task can be trained.

    >>> import torch
    >>> from torch.utils.data import TensorDataset
    >>> from coterie.tasks.supervised import Supervised
    >>> many, few = TensorDataset(torch.eye(2), torch.tensor([0, 1])), [(torch.ones(2), 1)]
    >>> tasks = [Supervised(name, nn.Linear(3, 2), data, data) for name, data in
    ...          (("a", many), ("b", few))]
    >>> task = MultiTask("both", nn.Linear(2, 3), tasks)
    >>> task.num_train, task.loss(task.build(), task.fetch([0, 2])).shape
    (3, torch.Size([]))
    """

    kind: ClassVar[str] = "multi"
    name: str
    trunk: ModelSource
    tasks: Mapping[str, HeadTask]
    balance: Balance
    sources: tuple[SampleSource, ...]
    place: TaskOwners
    left_out: Mapping[str, str]  # reasons by task
    balance_version: int

    def __init__(
        self,
        name: str,
        trunk: ModelSource,
        tasks: Sequence[HeadTask | UnfitTask],
        balance: str | Mapping[str, float] | Balance = "equal",
        place: TaskOwners = "everywhere",
        priority: Mapping[str, float] | None = None,
        use: Mapping[str, Any] | None = None,
    ) -> None:
        check_names(name, [task.name for task in tasks])
        check_task_owners(place, priority or {}, [task.name for task in tasks])
        tables: dict[Any, Table] = {}
        resolved = [bind_to_columns(task, tables) for task in tasks]
        left_out = {each.name: each.reason for each in resolved if isinstance(each, UnfitTask)}
        usable = {each.name: each for each in resolved if not isinstance(each, UnfitTask)}
        check_any_remaining(name, usable, left_out)
        self._set_fields(
            name=name,
            trunk=trunk,
            tasks=usable,
            balance=resolve_balance(drop_left_out(balance, left_out)),
            balance_version=BALANCE_VERSION,
            sources=tuple(oversample([*collect_sources(usable)])),
            place=drop_left_out(place, left_out),
            left_out=left_out,
            use=use,
            args={
                "trunk": trunk,
                "tasks": {task.name: task for task in tasks},
                **dict.fromkeys(("train", "test")),  # each task has its own
                "balance": dict(balance) if isinstance(balance, Mapping) else balance,
                "place": place if isinstance(place, str) else dict(place),
                "priority": dict(priority or {}),
                "use": use,
                "balance_version": None,
                "precision": self.precision,
            },
        )
        check_owners(self.place, self.sources, self.balance)
        if not isinstance(self.balance, GradientConflictRule):
            self.balance.memory(tuple(usable))  # refuses weights of unknown tasks

    @property
    def num_train(self) -> int:
        """The number of samples in an epoch. The rows of a shared table count once."""
        return sum(source.size for source in self.sources)

    @property
    def has_owners(self) -> bool:
        """Whether tasks are assigned to agents."""
        return self.place != "everywhere"

    @property
    def source_sizes(self) -> tuple[tuple[tuple[str, ...], int], ...]:
        """The task names and the number of samples of each source."""
        return tuple((source.tasks, source.size) for source in self.sources)

    def source_of(self, parameter: str) -> int | None:
        """Return the only source that updates a parameter or buffer, or None if it is shared.

        >>> import torch
        >>> from coterie.tasks.supervised import Supervised
        >>> task = Supervised("a", nn.Linear(3, 2), [(torch.ones(2), 1)], [(torch.ones(2), 1)])
        >>> both = MultiTask("both", nn.Linear(2, 3), [task])
        >>> both.source_of("heads.a.weight"), both.source_of("trunk.weight")
        (0, None)
        """
        kind, _, rest = parameter.partition(".")
        name = rest.partition(".")[0]
        found = (index for index, source in enumerate(self.sources) if name in source.tasks)
        return next(found, None) if kind == "heads" else None

    def build(self) -> nn.Module:
        """Create the trunk, and then the heads in the order of the tasks."""
        trunk = in_training_mode(built(f"trunk of {self.name}", self.trunk))
        heads = {name: task.build() for name, task in self.tasks.items()}
        if isinstance(self.balance, GradientConflictRule):
            return MultiTaskNet(trunk, heads, {})
        return MultiTaskNet(trunk, heads, self.balance.memory(tuple(self.tasks)))

    def without(self, reasons: Mapping[str, str]) -> MultiTask:
        """Return a copy without the given tasks, or raise JobError if none would remain."""
        if not reasons:
            return self
        excluded = {**self.left_out, **reasons}
        tasks = [
            UnfitTask(name, excluded[name]) if name in excluded else task
            for name, task in self.args["tasks"].items()
        ]
        options = {key: self.args[key] for key in ("balance", "place", "priority", "use")}
        other = copy.copy(self)  # keeps the user's subclass
        MultiTask.__init__(other, self.name, self.trunk, tasks, **options)
        return other.with_balance_version(self.args["balance_version"])

    def with_balance_version(self, version: int | None) -> MultiTask:
        """Return a copy with this `task.balance_version`. Version 1 repeats no dataset."""
        sources = tuple(collect_sources(self.tasks))
        other = copy.copy(self)
        other._set_fields(
            balance_version=version or BALANCE_VERSION,
            sources=sources if version == 1 else tuple(oversample(sources)),
            args={**self.args, "balance_version": version},
        )
        return other

    def with_precision(self, precision: str) -> MultiTask:
        """Return a copy with this `task.precision`."""
        other = copy.copy(self)
        other._set_fields(precision=precision, args={**self.args, "precision": precision})
        return other

    def alone(self, name: str) -> NamedTask:
        """Return one task on its own, with the trunk and its head as the model."""
        task = self.tasks[name]

        def model() -> nn.Module:
            trunk = in_training_mode(built(f"trunk of {self.name}", self.trunk))
            return SingleTaskNet(trunk, task.build())

        return task.under(model)

    def fetch(self, indices: Sequence[int]) -> Batch:
        """Return the training samples at `indices`, grouped by source."""
        parts = []
        for source, rows in self.by_source(indices):
            with reading_part(partial(self._rows_of, source)):
                parts.append(self._collate(source, rows))
        return Batch(parts, len(indices))

    def _rows_of(self, source: SampleSource, indices: Sequence[int]) -> list[int]:
        return next((rows for each, rows in self.by_source(indices) if each is source), [])

    def by_source(self, indices: Sequence[int]) -> list[tuple[SampleSource, list[int]]]:
        """Return the sources that contain these samples, each with its own indices of them."""
        ends = list(accumulate(source.size for source in self.sources))
        wanted: dict[int, list[int]] = {}
        for index in indices:
            at = bisect_right(ends, index)
            num_distinct = self.sources[at].size // self.sources[at].repeats
            wanted.setdefault(at, []).append((index - ends[at]) % num_distinct)
        return [(self.sources[at], wanted[at]) for at in sorted(wanted)]

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute Σ λᵢLᵢ, or the sum of the losses with the gradient of a conflict rule.

        In training mode, this also updates the state of the balance. A task with a non-finite loss
        is skipped, and NonFiniteError is raised once that has happened to every task.
        """
        assert isinstance(model, MultiTaskNet)
        encode = (
            encode_separately if isinstance(self.balance, GradientConflictRule) else encode_jointly
        )
        groups, losses = self._finite_losses(model, batch, encode)
        if isinstance(self.balance, GradientConflictRule):
            return reconcile_gradients(model, self.balance, losses)
        return weigh_losses(
            model,
            self.balance,
            groups,
            losses,
            lambda earlier: self.parts(model, earlier, 1),
            self.balance_version,
        )

    def check_learning(self, model: nn.Module) -> Sequence[str]:
        """Ask the questions of each head's task."""
        assert isinstance(model, MultiTaskNet)
        heads = {name: task for name, task in self.tasks.items() if isinstance(task, Supervised)}
        return [line for n, task in heads.items() for line in task.check_learning(model.heads[n])]

    def remarks(self, model: nn.Module) -> tuple[str, ...]:
        """Return warnings about tasks that were left out of the run or skipped in a step."""
        assert isinstance(model, MultiTaskNet)
        absent = [f"{name} is left out: {reason}" for name, reason in self.left_out.items()]
        skipped = [
            (
                f"The loss of {name} was not finite in a step, so the task was skipped there. "
                "Check its samples, or lower the learning rate."
            )
            for name in model.non_finite_tasks
        ]
        return (*absent, *skipped)

    def score(self, model: nn.Module) -> dict[str, float]:
        """Return each task's metrics as TASK/METRIC, and their means over the tasks as METRIC."""
        assert isinstance(model, MultiTaskNet)
        scores: dict[str, float] = {}
        by_metric: dict[str, list[float]] = {}
        for name, task in self.tasks.items():
            for metric, value in task.score(model.single_task_model(name)).items():
                scores[f"{name}/{metric}"] = value
                by_metric.setdefault(metric, []).append(value)
        means = {metric: math.fsum(found) / len(found) for metric, found in by_metric.items()}
        return {TEST_LOSS: means.pop(TEST_LOSS), **means, **scores}

    def parts(
        self, model: MultiTaskNet, groups: Sequence[SourceBatch], size: int
    ) -> dict[str, TaskLoss]:
        """Compute the loss of each task in the batch, with one forward pass per group."""
        return self._compute_losses(model, groups, encode_separately, size)

    def _finite_losses(
        self, model: MultiTaskNet, batch: Batch, encode: Encode
    ) -> tuple[Sequence[SourceBatch], dict[str, TaskLoss]]:
        """Return the groups and losses of the tasks whose loss is finite.

        Groups with non-finite inputs are tried separately first, because such a value would spread
        to all gradients and to the trunk's running statistics.
        """
        groups = to_device(batch.data, device_of(model))
        suspects = [g for g, raw in zip(groups, batch.data, strict=True) if not is_finite(raw)]
        non_finite: list[str] = []
        if suspects:
            with eval_mode(model):
                non_finite = find_non_finite(self.parts(model, suspects, batch.size))
        groups = drop_answers(groups, non_finite)
        parts = self._compute_losses(model, groups, encode, batch.size)
        while found := find_non_finite(parts):
            groups = drop_answers(groups, found)
            non_finite = [*non_finite, *found]
            parts = self._compute_losses(model, groups, encode, batch.size)
        model.record_step(parts, non_finite)
        return groups, parts

    def _compute_losses(
        self, model: MultiTaskNet, groups: Sequence[SourceBatch], encode: Encode, size: int
    ) -> dict[str, TaskLoss]:
        with accept_single_sample(model) if has_single_sample(groups) else nullcontext():
            features = self.in_precision(model, partial(encode, model.trunk, groups))
            return self._judge(model, groups, features, size)

    def _judge(
        self, model: MultiTaskNet, groups: Sequence[SourceBatch], features: Sequence[Any], size: int
    ) -> dict[str, TaskLoss]:
        parts = {}
        device = device_of(model)
        num_train = self.num_train
        repeats = {name: source.repeats for source in self.sources for name in source.tasks}
        for group, encoded in zip(groups, features, strict=True):
            for name, (answered, targets) in group.answers.items():
                task, num = self.tasks[name], group.size if answered is None else len(answered)
                if not num:
                    continue
                inputs = encoded if answered is None else select_rows(encoded, answered)
                outputs = self.in_precision(model, partial(model.heads[name], inputs))
                loss = task.judge(outputs, targets, device)
                parts[name] = TaskLoss(
                    loss, num_train / (task.num_train * repeats[name]) * num / size
                )
        return parts

    def _collate(self, source: SampleSource, indices: Sequence[int]) -> SourceBatch:
        if source.table is not None:
            answers = {name: source.table.answered(name, indices) for name in source.tasks}
            return SourceBatch(source.table.gather(indices), answers, len(indices))
        (name,) = source.tasks
        data = self.tasks[name].fetch(indices).data
        if isinstance(data, Mapping) and LABELS in data:
            inputs = {key: value for key, value in data.items() if key != LABELS}
            return SourceBatch(inputs, {name: (None, data[LABELS])}, len(indices), by_keyword=True)
        if not isinstance(data, tuple | list) or len(data) != 2:
            raise JobError(
                f"The batches of {name} must be (inputs, targets) pairs to share a trunk, but are "
                f"{type(data).__name__}. Make `collate` return pairs, or a mapping with {LABELS!r}."
            )
        return SourceBatch(data[0], {name: (None, data[1])}, len(indices))


def weigh_losses(
    model: MultiTaskNet,
    weighting: LossWeighting,
    groups: Sequence[SourceBatch],
    losses: Losses,
    recompute: Callable[[Sequence[SourceBatch]], Losses],
    version: int = BALANCE_VERSION,
) -> Tensor:
    """Compute Σ λᵢLᵢ, and update the weighting's state in training mode.

    `recompute` returns the losses of an earlier batch under the current parameters.
    """
    state = model.balance.read()
    statistics = _loss_statistics(model, groups, losses, recompute, version)
    weights, new_state = weighting.weigh(state, statistics)
    if _is_training(model):
        model.balance.write(new_state)
    weighted = [
        weight * losses[name].scale * losses[name].loss
        for name, weight in zip(model.heads, weights, strict=True)
        if name in losses
    ]
    total = sum(weighted, start=_zero_loss(model, losses))
    penalty = weighting.toll(state)
    return total + penalty if isinstance(penalty, Tensor) else total


def reconcile_gradients(model: MultiTaskNet, rule: GradientConflictRule, losses: Losses) -> Tensor:
    """Return the sum of the losses, whose gradient on the trunk is combined by `rule`."""
    scaled = {name: each.scale * each.loss for name, each in losses.items()}
    zero_loss = _zero_loss(model, losses)
    trunk = [p for p in model.trunk.parameters() if p.requires_grad]
    if not scaled or not trunk or not torch.is_grad_enabled():
        return sum(scaled.values(), start=zero_loss)
    rows: list[Tensor] = []
    pairs: list[tuple[nn.Parameter, Tensor]] = []
    for name, loss in scaled.items():
        head = [p for p in model.heads[name].parameters() if p.requires_grad]
        gradients = torch.autograd.grad(
            loss, [*trunk, *head], retain_graph=True, materialize_grads=True
        )
        rows.append(torch.cat([gradient.reshape(-1) for gradient in gradients[: len(trunk)]]))
        pairs.extend(zip(head, gradients[len(trunk) :], strict=True))
    blocks = rule.combine(rows).split_with_sizes([p.numel() for p in trunk])
    pairs.extend((p, block.view_as(p)) for p, block in zip(trunk, blocks, strict=True))
    parameters, gradients = zip(*pairs, strict=True)
    total = torch.stack([loss.detach() for loss in scaled.values()]).sum()
    result: Tensor = _PresetGradient.apply(total, gradients, *parameters)  # type: ignore[no-untyped-call]
    return result + zero_loss


def _loss_statistics(
    model: MultiTaskNet,
    groups: Sequence[SourceBatch],
    losses: Losses,
    recompute: Callable[[Sequence[SourceBatch]], Losses],
    version: int,
) -> LossStatistics:
    def stacked(values: Mapping[str, Tensor]) -> Tensor:
        unknown = torch.tensor(torch.nan, device=device_of(model))
        return torch.stack([values.get(name, unknown).float() for name in model.heads])

    def gradient_norm_M() -> Tensor:
        trained = [p for p in model.trunk.parameters() if p.requires_grad]
        for last in reversed([p for p in trained if p.dim() > 1] or trained):
            gradients = {
                name: torch.autograd.grad(
                    each.loss,
                    last,
                    retain_graph=True,
                    allow_unused=True,
                    materialize_grads=version == 1,
                )[0]
                for name, each in losses.items()
            }
            # Some heads do not use the last layer, such as BERT's pooler.
            if all(gradient is not None for gradient in gradients.values()):
                return stacked({name: gradient.norm() for name, gradient in gradients.items()})
        return torch.zeros_like(loss_M)

    def log_loss_change_M() -> Tensor:
        last = model.balance.last_batch
        if _is_training(model):  # only weightings that call this pay for the memory
            model.balance.last_batch = (groups, loss_M)
        if last is None:
            return stacked({})
        with torch.no_grad():
            now = recompute(last[0])
        non_finite = find_non_finite(now)
        now_M = stacked({name: each.loss for name, each in now.items() if name not in non_finite})
        change: Tensor = now_M.clamp(min=MIN_LOSS).log() - last[1].clamp(min=MIN_LOSS).log()
        return change

    loss_M = stacked({name: each.loss.detach() for name, each in losses.items()})
    return LossStatistics(tuple(model.heads), loss_M, gradient_norm_M, log_loss_change_M)


class _PresetGradient(torch.autograd.Function):
    """A value whose gradient has been computed already."""

    @staticmethod
    def forward(ctx: Any, value: Tensor, gradients: tuple[Tensor, ...], *_: Tensor) -> Tensor:
        ctx.gradients = gradients
        return value.clone()

    @staticmethod
    def backward(ctx: Any, *upstream: Tensor) -> tuple[Tensor | None, ...]:
        return (None, None, *(upstream[0] * gradient for gradient in ctx.gradients))


def _is_training(model: nn.Module) -> bool:
    """Return whether an optimizer step may follow, so that state should be updated."""
    return model.training and torch.is_grad_enabled()


def _zero_loss(model: MultiTaskNet, losses: Losses) -> Tensor:
    """Return a zero that gives a zero gradient to the parameters that this batch does not use.

    An optimizer skips a parameter without a gradient, but applies momentum to it once gradients are
    summed across agents. Without this term, results would depend on the transport.
    """
    heads = [head for name, head in model.heads.items() if name not in losses]
    unused = [*heads, *([] if losses else [model.trunk])]
    parameters = [p for module in unused for p in module.parameters() if p.requires_grad]
    zero = torch.zeros((), device=device_of(model))
    return sum(((0.0 * p).sum().float() for p in parameters), start=zero)
