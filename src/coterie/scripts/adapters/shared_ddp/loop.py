"""Connects the training loop of a DDP script to `me.prepare` when it takes its first batch."""

from __future__ import annotations

import ast
import math
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import saved_by
from coterie.scripts.adapters.patching import announce_batch_size
from coterie.scripts.adapters.shared_ddp.accumulation import Accumulation, find_accumulation
from coterie.scripts.adapters.shared_ddp.batches import AllRanksSampler
from coterie.scripts.adapters.shared_ddp.call_sites import locate
from coterie.scripts.adapters.shared_ddp.metrics import RankMetrics, script_stack
from coterie.scripts.adapters.shared_ddp.numbering import BatchNumbering
from coterie.scripts.adapters.shared_ddp.optimizers import ScriptOptimizers, twin_of
from coterie.scripts.adapters.unsupported import script_frames, script_place
from coterie.scripts.user_loop.batches.shared_loader import SharedLoader
from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.scripts.user_loop.losses.autograd_graph import (
    MEAN_REDUCTION,
    Node,
    children,
    constant_of,
    is_scaling,
    kind,
    walk,
)
from coterie.scripts.user_loop.losses.summed_loss import (
    LoaderSizes,
    SummedLosses,
    depends_on_samples,
    sums_values,
)

ACCUMULATION_ERROR = (
    "Coterie expects the loop at {place} to call optimizer.step() after every {num} of its "
    "batches, and after the last batch of an epoch. To accumulate K batches, step under "
    "`if (i + 1) % K == 0 or i + 1 == len(loader):`.{reading}"
)
UNKNOWN_EPOCH_ERROR = (
    "The script starts with other weights than it had at the start of the run, and Coterie cannot "
    "tell which epoch they belong to. Call sampler.set_epoch(epoch) before each epoch."
)
UNEVEN_LOSS_PROBLEM = (
    "The loss is not a mean or a sum over samples, as with padding or class weights. It depends on "
    "how a batch is divided, so the result differs from that of torchrun."
)
COUPLED_LOSS_PROBLEM = (
    "The loss relates the samples of a batch to each other, as a contrastive loss does. An agent's "
    "samples are not those of a rank, so the result differs from that of torchrun. To compute the "
    "loss on the global batch, use coterie.join() and me.gather."
)
RESUMED_TWICE_ERROR = (
    "The run is resumed, and the script has loaded weights too, so epochs could be skipped twice. "
    "Continue from the script's snapshot in a new run, or make the script start with "
    "sampler.set_epoch(0)."
)
AHEAD_ERROR = (
    "The script starts at epoch {own}, but the run continues from epoch {run}. Resume either the "
    "run with --resume, or the script from its own checkpoint in a new run."
)


class _RankSums(SummedLosses):
    """Scales summed losses as DDP does, which averages the sums of its ranks."""

    def __init__(self, me: GroupAgent, sizes: LoaderSizes, num_ranks: int) -> None:
        super().__init__("auto", sizes)
        self._me = me
        self.num_ranks = num_ranks
        self._is_checked = me.is_alone and num_ranks == 1  # for coupled samples

    def scaled(  # type: ignore[override]
        self, loss: Tensor, num_samples: int, factor: float
    ) -> AbstractContextManager[bool]:
        if _has_uneven_mean(loss, num_samples, self._sizes):
            self._me.report_inexact(UNEVEN_LOSS_PROBLEM)
        if not self._is_checked and _compares_samples(loss, num_samples):
            self._me.report_inexact(COUPLED_LOSS_PROBLEM)
        self._is_checked = True
        return super().scaled(loss, num_samples, factor / self.num_ranks)


def _has_uneven_mean(loss: Tensor, num_samples: int, sizes: LoaderSizes) -> bool:
    """Return whether a term of a loss is divided by class weights or by a count of labels."""

    def is_uneven(node: Node) -> bool:
        if kind(node).startswith("NllLoss") and saved_by(node, "reduction") == MEAN_REDUCTION:
            return bool(saved_by(node, "total_weight") != saved_by(node, "target").numel())
        if kind(node) != "Div" or not is_scaling(node) or not sums_values(children(node)[0]):
            return False
        divisor = float(constant_of(node))
        return divisor not in sizes.constants and divisor % num_samples > 0

    terms = walk(loss.grad_fn, lambda node: kind(node) in ("Add", "Mul", "Div", "ToCopy"))
    return any(map(is_uneven, terms))


def _compares_samples(loss: Tensor, num_samples: int) -> bool:
    """Return whether a loss depends on a matrix of similarities between its samples."""
    sizes = {num_samples * num_views for num_views in (1, 2, 3)}
    return any(
        {saved_by(node, "self_sym_sizes")[0], saved_by(node, "mat2_sym_sizes")[1]} <= sizes
        and all(map(depends_on_samples, children(node)))
        for node in walk(loss.grad_fn)
        if kind(node) == "Mm" and len(children(node)) == 2
    )


class DdpLoop:
    """The models, optimizers and loaders of a script that has initialised its process group."""

    def __init__(self, me: GroupAgent, num_ranks: int) -> None:
        self.me = me
        self.num_ranks = num_ranks
        self.models: list[nn.Module] = []
        self.optimizers = ScriptOptimizers(self._check_step)
        self.metrics = RankMetrics(me, num_ranks)
        self.numbering = BatchNumbering()
        self.sets_epoch = self.has_loaded_weights = False
        self._shared: SharedLoader | None = None
        self._place = ""  # of the training loop
        self._accumulation = Accumulation()

    def iterate(self, loader: DataLoader[Any]) -> Iterator[Any]:
        """Yield this agent's part of each global batch for training, and whole ones otherwise."""
        self.metrics.sizes.note_sampler(cast(AllRanksSampler, loader.sampler).inner)
        if not self._is_training(loader):
            with self.metrics.evaluating():
                yield from loader
            return
        self._shared = shared = self._shared or self._prepare(loader)
        shared.sampler.inner = cast(AllRanksSampler, loader.sampler).inner
        self.optimizers.adopt_replacements(self.models)
        with self.metrics.training():
            for number, batch in enumerate(shared):
                self._end_if_stopped()
                self.numbering.note_batch(number, shared.batch_index)
                if shared.batch_index == 0:
                    self.optimizers.apply_resets()
                self.metrics.note_batch(shared.batch_index)
                yield batch
                self._check_batch()
        if not shared.ends_epoch:
            self._end_if_stopped()

    def _end_if_stopped(self) -> None:
        """End a stopped script, which would save snapshots of epochs that it has not trained."""
        if self.me.should_stop and self.metrics.has_trained:
            raise SystemExit

    def _is_training(self, loader: DataLoader[Any]) -> bool:
        statement = next((locate(place)[1] for place in script_stack()), None)
        source = ast.unparse(statement) if statement else ""
        if not torch.is_grad_enabled() or "next(iter(" in source.partition("\n")[0]:
            return False
        is_in_mode = any(model.training for model in self.models)
        is_likely = is_in_mode or ".backward(" in source
        if (shared := self._shared) is None:
            return is_likely and bool(self.optimizers.newest(self.models))
        is_same = shared.sampler.inner is cast(AllRanksSampler, loader.sampler).inner
        is_alike = loader.dataset is shared.dataset and loader.batch_size == shared.batch_size
        return is_alike and (is_same or is_likely)

    def _prepare(self, loader: DataLoader[Any]) -> SharedLoader:
        me = self.me
        sampler = cast(AllRanksSampler, loader.sampler)
        self._place = script_place()
        optimizers = self.optimizers.newest(self.models)
        self._accumulation = accumulation = find_accumulation(list(script_frames()), optimizers)
        self.metrics.sizes.accumulation_name = accumulation.name
        num = accumulation.num_batches
        if len(loader) % num and not accumulation.may_step_early:
            raise self._accumulation_error()
        twins = [twin_of(optimizer) for optimizer in optimizers]
        model = self.models[0] if len(self.models) == 1 else nn.ModuleList(self.models)
        me.keeps_device = True
        shared: SharedLoader
        _, shared, *prepared = me.prepare(model, loader, *twins, accumulate=num)
        shared.keep_plain_batches()
        shared.moves_batches = False
        for triple in zip(optimizers, twins, prepared, strict=True):
            self.optimizers.redirect(*triple)
        sizes = LoaderSizes(sampler.rank_batch_size, num, len(cast(Any, loader.dataset)))
        me.loop.loss_check = None  # the batches of ranks are always cut
        me.loop.summed_losses = _RankSums(me, sizes, sampler.inner.num_replicas)
        ranks = f"DDP with a batch size of {sampler.rank_batch_size:,} and --ranks {self.num_ranks}"
        announce_batch_size(me, ranks, loader.batch_size or 1, num)
        self._align_epochs(model, sampler.epoch)
        return shared

    def _align_epochs(self, model: nn.Module, epoch: int) -> None:
        """Count the epochs that a restarted script skips because it has loaded its own snapshot."""
        me = self.me
        if me.is_resumed and self.has_loaded_weights and (epoch or not self.sets_epoch):
            raise JobError(RESUMED_TWICE_ERROR)
        checksum = math.fsum(map(_absolute_sum, model.parameters()))
        first_epoch, first_checksum = me.agree_on("ddp start", (epoch, checksum))
        if epoch != first_epoch:
            run_epoch = first_epoch + me.loop.start_worker(me.start_worker)
            if not first_epoch < epoch <= run_epoch and not me.should_stop:
                raise JobError(AHEAD_ERROR.format(own=epoch, run=run_epoch))
            me.loop.num_epochs = epoch - first_epoch
        elif not self.sets_epoch and not math.isclose(checksum, first_checksum, rel_tol=1e-6):
            raise JobError(UNKNOWN_EPOCH_ERROR)

    def _check_step(self) -> None:
        """Raise JobError if the script steps earlier than its source suggested."""
        if (step := self.me.loop.open_step) is not None and not step.is_all_given:
            raise self._accumulation_error()

    def _check_batch(self) -> None:
        """Raise JobError if the script goes on although a step is due."""
        loop = self.me.loop
        if (step := loop.open_step) is None or step.num_turns or loop.reads_ahead:
            return
        if step.num_backward >= len(step.parts) and step.is_all_given and step.has_finite_gradient:
            raise self._accumulation_error()

    def _accumulation_error(self) -> JobError:
        num = self._accumulation.num_batches
        reading = self._accumulation.reading
        return JobError(ACCUMULATION_ERROR.format(place=self._place, num=num, reading=reading))


def _absolute_sum(parameter: nn.Parameter) -> float:
    """Return the sum of absolute values, in slices because a full copy may not fit on the GPU."""
    slices = parameter.detach().reshape(-1).chunk(1 + parameter.numel() // (1 << 17))
    return float(sum(each.float().abs().sum() for each in slices))
