"""Compresses the gradients of a DDP model through its communication hook."""

# DDP compares the annotations of a hook with real types, so they must not be postponed.

import torch
from torch import Tensor
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from coterie.scripts.ranks.strategy.base import RankStrategy
from coterie.scripts.ranks.strategy.exchange import RankExchange


class CompressedGradients(RankStrategy):
    """Exchanges all gradients at once, when the last bucket is ready.

    DDP regroups its buckets after the first step of a process, so a residual for each bucket could
    not be restored after a restart.
    """

    def __init__(self, ddp: DistributedDataParallel, exchange: RankExchange) -> None:
        super().__init__()
        self._exchange = exchange
        self._gradients: dict[int, Tensor] = {}  # views of the buckets, by the parameter's identity
        self._waiting: list[tuple[Future[Tensor], Tensor]] = []
        ddp.register_comm_hook(None, self.exchange_bucket)

    def exchange_bucket(self, state: None, bucket: GradBucket) -> Future[Tensor]:
        """Return a future for the common gradients of a bucket."""
        future: Future[Tensor] = Future()
        self._waiting.append((future, bucket.buffer()))
        for parameter, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
            self._gradients[id(parameter)] = gradient
        if bucket.is_last():
            self._exchange_all()
        return future

    @torch.no_grad()
    def _exchange_all(self) -> None:
        exchange = self._exchange
        gradients = [self._gradients.pop(id(each)) for each in exchange.parameters]
        gradient_N = exchange.flatten(gradients)
        exchange.assign(gradients, exchange.combine(gradient_N, gradient_N, self.state))
        for future, buffer in self._waiting:
            future.set_result(buffer)
        self._waiting.clear()
