"""A guest's local training. One trainer and its model serve any number of simulated guests.

Shape suffixes: N shared values, P the parameters among them.
"""

from __future__ import annotations

import copy
import functools
import itertools
import random
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.config.installed import require_package
from coterie.config.job import Job
from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.federation.chats import FederatedChats
from coterie.federation.compression import Compression
from coterie.federation.frozen_weights import fingerprints
from coterie.federation.messages import GroupRates
from coterie.federation.schedule import apply_rates
from coterie.federation.shared_values import SharedValues
from coterie.machine.compute.precision import slow_dtype_warning
from coterie.machine.compute.torch_device import best_device, device_for
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.tasks.base import IndexedTask
from coterie.tasks.building.references import instantiate
from coterie.tasks.datasets.samples import accept_single_sample
from coterie.tasks.inputs.pipeline import InputPipeline
from coterie.tasks.keras import KerasParts
from coterie.training.optimizer_choice import chosen_optimizer
from coterie.training.optimizer_state import needs_closure
from coterie.training.random_state import initial_seed
from coterie.training.record_privacy import check_private_model
from coterie.training.serialization import copy_to_cpu

MakeOptimizer = Callable[[list[nn.Parameter]], Optimizer]


class LocalTrainer:
    """The model and optimizer of a job. The optimizer's state is reset in each round."""

    def __init__(self, job: Job, task: IndexedTask, optimizer: MakeOptimizer | None = None) -> None:
        assert job.federation is not None
        assert job.optimizer is not None
        self.job = job
        self.settings = job.federation
        with initial_seed(job.seed):
            model = task.build()
            self._device = device_for(model, best_device())
            self.model = model.to(self._device)
        if warning := slow_dtype_warning(self.model):
            print(f"{WARNING_PREFIX}{warning}", file=sys.stderr, flush=True)
        for package in job.privacy.packages if job.privacy else ():
            require_package(package, "privacy")
        if job.privacy and job.privacy.epsilon:
            check_private_model(self.model)
        self.values = SharedValues(self.model, self.settings.personal)
        self.first_personal = self.values.read_personal()
        trained = {*self.values.layout.whole.names, *self.first_personal}
        if isinstance(task, FederatedChats):  # Machines hold its base in different precisions.
            self.frozen = task.fingerprints()
        else:
            self.frozen = fingerprints(self.model, trained)
        self._first_buffers = {n: b.clone() for n, b in model.named_buffers() if n in self.frozen}
        self.uploads = Compression.of_uploads(job, self.values.layout)
        self.downloads = Compression.of_downloads(job, self.values.layout)
        self._trainable = [p for p in self.model.parameters() if p.requires_grad]
        chosen = chosen_optimizer(job.task, job.optimizer)
        self._make_optimizer = optimizer or functools.partial(instantiate, chosen, job.root)
        self._optimizer = self.new_optimizer()
        self._first_state = dict(self._optimizer.state)  # Adagrad starts with a state
        self._keras_parts = KerasParts(self.model, self._optimizer)
        self._check_optimizer()

    def new_optimizer(self) -> Optimizer:
        """Build the job's optimizer for the model's trainable parameters."""
        optimizer: Optimizer = self._make_optimizer(self._trainable)
        return optimizer

    def set_rates(self, rates: tuple[GroupRates, ...]) -> None:
        """Use the scheduler's rates from now on. A job without a scheduler has none."""
        if rates:
            apply_rates(self._optimizer, rates)
            self._check_optimizer()

    def gradients(self, task: IndexedTask, *seed: object) -> Iterator[float]:
        """Yield the loss of each local step of a round, with its gradient left in `.grad`."""
        self._seed(zlib.crc32(repr((self.job.seed, *seed)).encode()))
        num_steps = self.settings.num_steps(task.num_train, self.job.batch)
        inputs = InputPipeline(self._device)
        for indices in itertools.islice(
            _batches(task.num_train, self.job.batch, inputs), num_steps
        ):
            with inputs.reading(indices):
                batch = task.fetch(indices)
            if isinstance(task, FederatedChats):
                yield task.backward(self.model, batch)
                continue
            for parameter in self._trainable:
                parameter.grad = None
            if len(indices) > 1:
                loss = task.loss(self.model, batch)
            else:
                with accept_single_sample(self.model):
                    loss = task.loss(self.model, batch)
            loss = self._keras_parts.total_loss(loss)
            loss.backward()  # type: ignore[no-untyped-call]
            yield loss.item()

    def train(
        self, values_N: Tensor, gradients: Iterable[object], correction_P: Tensor | None = None
    ) -> tuple[Tensor, float | None]:
        """Start from `values_N`, and take an optimizer step for each item of `gradients`.

        Returns the global values minus the local ones, and the mean loss. SCAFFOLD's `correction_P`
        is subtracted after each step.
        """
        self._begin(values_N)
        parameters = self.values.parameters
        losses = []
        is_proximal = self.settings.algorithm == "fedprox"
        centres = self.values.like_parameters(values_N) if is_proximal else []
        corrections = [] if correction_P is None else self.values.like_parameters(correction_P)
        for loss in gradients:
            for parameter, centre in zip(parameters, centres, strict=False):
                if parameter.grad is not None:
                    pull = (parameter.detach() - centre) * self.settings.proximal_mu
                    parameter.grad = pull.add_(parameter.grad)
            self._optimizer.step()
            for parameter, correction in zip(parameters, corrections, strict=False):
                parameter.detach().sub_(correction)
            if isinstance(loss, float):
                losses.append(loss)
        return values_N - self.values.read(), sum(losses) / len(losses) if losses else None

    def fit_personal(self, values_N: Tensor, gradients: Iterable[object]) -> None:
        """Train the personal parameters, and leave the shared ones unchanged."""
        self._begin(values_N)
        for _ in gradients:
            for parameter in self.values.parameters:
                parameter.grad = None
            self._optimizer.step()
        self.values.load(values_N)  # undo the change of the running statistics

    def changed_buffers(self) -> list[str]:
        """Name the floating-point buffers that training has changed, but that are not shared."""
        first = self._first_buffers
        buffers = ((name, each) for name, each in self.model.named_buffers() if name in first)
        return [
            n
            for n, b in buffers
            if b.is_floating_point() and not b.to_dense().equal(first[n].to_dense())
        ]

    def reset_buffers(self) -> None:
        """Give the buffers that are not shared their initial values, which the owner has too."""
        for name, values in self._first_buffers.items():
            module, _, key = name.rpartition(".")
            setattr(self.model.get_submodule(module), key, values.clone())

    def weights(self) -> dict[str, Tensor]:
        """Return a copy of the model's `state_dict` on the CPU."""
        return {name: copy_to_cpu(values) for name, values in self.model.state_dict().items()}

    def _begin(self, values_N: Tensor) -> None:
        self.values.load(values_N)
        self._optimizer.state.clear()
        self._optimizer.state.update({p: copy.deepcopy(s) for p, s in self._first_state.items()})

    def _seed(self, number: int) -> None:
        """Seed all generators, so that a round depends only on the guest and its number."""
        seed = torch.default_generator.manual_seed if self._device == "cpu" else torch.manual_seed
        seed(number)
        np.random.seed(number)
        random.seed(number)

    def _check_optimizer(self) -> None:
        optimizer = self._optimizer
        algorithm = self.settings.algorithm
        name = type(optimizer).__name__
        if needs_closure(optimizer):
            raise JobError(unsupported("federation/closure", name))
        has_momentum = any(group.get("momentum") for group in optimizer.param_groups)
        if algorithm in ("fednova", "scaffold") and (name != "SGD" or has_momentum):
            raise JobError(
                unsupported("gradient-sums/optimizer", name + " with momentum" * has_momentum)
            )


def _batches(num_samples: int, batch: int, inputs: InputPipeline) -> Iterator[list[int]]:
    """Yield batches of indices without end, and reshuffle for each epoch."""
    while True:
        order = torch.randperm(num_samples).tolist()
        batches = [order[start : start + batch] for start in range(0, num_samples, batch)]
        inputs.expect(batches)
        yield from batches
