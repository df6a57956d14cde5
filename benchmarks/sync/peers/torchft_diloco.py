"""One replica of torchft's DiLoCo on Gloo. Rank 0 hosts the lighthouse."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from benchmarks.common.lap import Lap, begin_group, options, shakespeare, share

PATIENCE = timedelta(seconds=120)  # the default of 60 s is tight on slow links
OUTER = {"lr": 0.7, "momentum": 0.9, "nesterov": True}


def lighthouse_port() -> int:
    return int(os.environ["MASTER_PORT"]) + 1


def own_address() -> str:
    """Return the address of the interface that leads to rank 0."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((os.environ["MASTER_ADDR"], 9))
        return str(probe.getsockname()[0])


def managed(model: nn.Module, patience: timedelta) -> Manager:
    """Create a manager for this replica, without an initial sync of the identical weights."""
    here = own_address()
    store = dist.TCPStore(here, 0, is_master=True, wait_for_workers=False)

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state)

    manager = Manager(
        pg=ProcessGroupGloo(timeout=patience),
        load_state_dict=load,
        state_dict=model.state_dict,
        min_replica_size=dist.get_world_size(),
        use_async_quorum=False,
        timeout=patience,
        quorum_timeout=patience,
        rank=0,
        world_size=1,
        store_addr=here,
        store_port=store.port,
        hostname=here,
        lighthouse_addr=f"http://{os.environ['MASTER_ADDR']}:{lighthouse_port()}",
        replica_id=f"replica-{dist.get_rank()}-",
        init_sync=False,
    )
    manager.kept_store = store  # the store must live as long as the manager
    return manager


@contextmanager
def diloco(
    model: nn.Module,
    inner: torch.optim.Optimizer,
    every: int,
    patience: timedelta = PATIENCE,
    outer_options: Mapping[str, Any] = OUTER,
) -> Iterator[None]:
    """Synchronise the ranks after every `every` steps of `inner` within the block."""
    lighthouse = None
    if dist.get_rank() == 0:
        address = f"0.0.0.0:{lighthouse_port()}"
        lighthouse = LighthouseServer(address, min_replicas=dist.get_world_size())
    dist.barrier()
    manager = managed(model, patience)
    outer = torch.optim.SGD(model.parameters(), **outer_options)
    with DiLoCo(manager, [model], inner, outer, sync_every=every, use_bucketization=True):
        yield
    dist.barrier()
    manager.shutdown(wait=False)
    if lighthouse is not None:
        lighthouse.shutdown()


def main() -> None:
    args = options(__doc__.split("\n")[0], "diloco-H").parse_args()
    every = int(args.method.partition("-")[2])
    begin_group()
    model, data = shakespeare.begin(args.seed), shakespeare.train_set()
    inner = torch.optim.Adam(model.parameters(), lr=args.lr)
    lap = Lap(args.log, every, args.until_loss)  # replicas agree only at the end of a round
    with diloco(model, inner, every):
        lap.begin()
        for step, indices in enumerate(shakespeare.batches(args.seed), start=1):
            x_BT, y_BT = data[share(indices)]
            inner.zero_grad()
            shakespeare.loss(model(x_BT), y_BT).backward()
            inner.step()
            if lap.step(model, step) or step >= args.steps:
                break
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
