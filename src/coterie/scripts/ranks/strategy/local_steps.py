"""Lets each rank of a DDP script take its own steps, and synchronises their weights.

Shape suffixes: N values of the parameters that DDP keeps equal.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.scripts.ranks.restore.capture import is_dense
from coterie.scripts.ranks.restore.observe import Training
from coterie.scripts.ranks.restore.position import LoaderPass
from coterie.scripts.ranks.strategy.base import RankStrategy
from coterie.scripts.ranks.strategy.exchange import RankExchange

PATIENCE_S = 60.0  # for the other ranks, beyond the duration of the steps since the last exchange
POLL_S = 0.002

LONE_READ_ERROR = (
    "Only some ranks evaluate or save the model after step {step:,}, when each rank has its own "
    "weights from local steps. Call `dist.barrier()` on all ranks before that, or choose a number "
    "of local steps that divides {step:,}. Then resume the run."
)
OTHER_STEPS_ERROR = (
    "The ranks have not taken the same optimizer steps, which local steps need. Each rank has its "
    "own gradient, so all-reduce any value that decides whether the script skips a step, or use a "
    "strategy without local steps."
)


class LocalSteps(RankStrategy):
    """Synchronises after every `interval` steps of the run, and whenever the script needs that.

    The common weights are read from the model before the first local step of a round. A snapshot
    between two rounds therefore needs no copy of them, and weights that the script loads are kept.
    """

    def __init__(
        self,
        ddp: DistributedDataParallel,
        exchange: RankExchange,
        training: Training,
        interval: int,
        last_step: float = math.inf,
    ) -> None:
        """`last_step` is the step after which the run stops."""
        super().__init__()
        self._module = ddp.module
        self._ignored = ddp.parameters_to_ignore
        self._shares_buffers = ddp.broadcast_buffers
        self._exchange = exchange
        self._training = training
        self._interval = interval
        self._last_step = last_step
        self._module_ids = set(map(id, ddp.module.modules()))
        self._awaits_backward = self._is_backward_common = False
        self._round_began_s = 0.0
        self._common_length: int | None = None  # of the first training pass; 0 if ranks differ
        ddp.register_comm_hook(None, noop_hook)  # DDP ignores `no_sync` for a static graph.

    @property
    def is_synchronized(self) -> bool:
        return "global_N" not in self.state

    @property
    def num_steps_to_sync(self) -> int:
        return self._interval - self._training.position.num_steps % self._interval

    def synchronize(self) -> None:
        self._synchronize(patience_s=None)

    def before_batch(self, source: LoaderPass) -> None:
        is_over = source is self._training.source and source.num_fetched == source.length
        is_even = source.is_even or source.length == self._common_length
        # A round is still due if one of several optimizers has left out its last step.
        if (is_over and is_even) or self._is_due:
            self.synchronize()

    def forward(self, ddp: DistributedDataParallel, call: Callable[[], Any]) -> Any:
        """Run the wrapper's forward pass, without DDP's exchange of gradients and buffers."""
        if ddp.static_graph:
            return call()
        with ddp.no_sync():
            return call()

    def before_forward(self, ddp: DistributedDataParallel) -> None:
        """Note a forward pass of the wrapper. One without gradients evaluates the model."""
        if not torch.is_grad_enabled():
            self.before_read(self._module)
            return
        if self.is_synchronized:
            self.check_optimizer()
        if self._is_due:
            self.synchronize()
        self._awaits_backward = True
        self._is_backward_common = ddp.require_backward_grad_sync

    def before_backward(self) -> None:
        # DDP requires equally many of these on all ranks, whichever steps the script skips.
        if self._awaits_backward and self._is_backward_common:
            self.state["num_backward"] = self.state.get("num_backward", 0) + 1
        self._awaits_backward = False

    def before_step(self, optimizer: Optimizer) -> None:
        self._awaits_backward = False
        if not self.is_synchronized:
            return
        if type(optimizer).__module__.startswith("torch.distributed."):
            raise JobError(unsupported("real-ranks/optimizer", type(optimizer).__name__))
        self.state["global_N"] = self._exchange.flatten(self._exchange.parameters)
        self._round_began_s = time.monotonic()

    def after_step(self) -> None:
        training = self._training
        if self._common_length is None and training.stepped:
            self._common_length = self._compare_lengths()
        if self._is_due and len(training.stepped) >= len(training.optimizers()):
            self.synchronize()

    def before_read(self, module: torch.nn.Module) -> None:
        """Synchronise because this rank uses a module's weights, which other ranks may not do."""
        if id(module) in self._module_ids and not self._awaits_backward:
            self._synchronize(PATIENCE_S + time.monotonic() - self._round_began_s)

    def before_barrier(self) -> None:
        """Synchronise, since one rank may be evaluating or saving while the others wait here."""
        if not self._awaits_backward:
            self.synchronize()

    def check_optimizer(self) -> None:
        """Raise JobError if the script has computed gradients that no optimizer applies."""
        if self.state.get("num_backward") and not self._training.optimizers():
            raise JobError(unsupported("real-ranks/optimizer", "found none"))

    @property
    def _is_due(self) -> bool:
        num_steps = self._training.position.num_steps
        is_last = num_steps % self._interval == 0 or num_steps == self._last_step
        return is_last and not self.is_synchronized

    def _compare_lengths(self) -> int:
        """Return the length of the training pass if it ends after the same batch on all ranks."""
        source = self._training.source
        own = torch.tensor([(source and source.length) or 0], device="cpu")
        lengths = [torch.empty_like(own) for _ in range(dist.get_world_size())]
        dist.all_gather(lengths, own, group=self._exchange.group)
        return int(own) if all(each == own for each in lengths) else 0

    def _synchronize(self, patience_s: float | None) -> None:
        if self.is_synchronized:
            return
        exchange = self._exchange
        # The script may be evaluating, and the strategy's memory must stay usable for training.
        with torch.inference_mode(False), torch.no_grad():
            self._meet(patience_s)
            global_N = self.state.pop("global_N")
            update_N = global_N - exchange.flatten(exchange.parameters)
            step_N = exchange.combine(update_N, global_N, self.state)
            exchange.assign(exchange.parameters, global_N - step_N)
            if self._shares_buffers:
                self._broadcast_buffers()

    def _meet(self, patience_s: float | None) -> None:
        """Wait for all ranks, and raise JobError unless they are at the same place."""
        num_steps = self._training.position.num_steps
        is_read = patience_s is not None
        own = torch.tensor([num_steps, self.state.pop("num_backward", 0), is_read], device="cpu")
        rows = [torch.empty_like(own) for _ in range(dist.get_world_size())]
        work = dist.all_gather(rows, own, group=self._exchange.group, async_op=True)
        began_s = time.monotonic()
        while patience_s is not None and not work.is_completed():
            # The others may be waiting for this rank in one of the script's collectives.
            if time.monotonic() > began_s + patience_s:
                raise JobError(LONE_READ_ERROR.format(step=num_steps))
            time.sleep(POLL_S)
        work.wait()
        steps, backward_passes, reads = torch.stack(rows).T.tolist()
        if len(set(steps)) > 1 and reads[steps.index(min(steps))]:
            raise JobError(LONE_READ_ERROR.format(step=min(steps)))
        if len(set(steps)) > 1 or len(set(backward_passes)) > 1:
            raise JobError(OTHER_STEPS_ERROR)

    def _broadcast_buffers(self) -> None:
        """Copy the buffers of rank 0, as DDP does before each forward pass."""
        by_dtype: dict[torch.dtype, list[torch.Tensor]] = {}
        for name, buffer in self._module.named_buffers():
            if name not in self._ignored and is_dense(buffer) and buffer.numel():
                by_dtype.setdefault(buffer.dtype, []).append(buffer)
        for buffers in by_dtype.values():
            values = torch.cat([each.reshape(-1).cpu() for each in buffers])
            dist.broadcast(values.view(torch.uint8), 0, group=self._exchange.group)
            parts = torch.split(values, [each.numel() for each in buffers])
            for buffer, part in zip(buffers, parts, strict=True):
                with torch.inference_mode(buffer.is_inference()):
                    buffer.data.copy_(part.view(buffer.shape))
