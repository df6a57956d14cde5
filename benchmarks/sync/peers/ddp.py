"""One rank of DDP on Gloo, with fp32 gradients, the fp16 hook or PowerSGD."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from benchmarks.common.lap import Lap, begin_group, options, shakespeare, share

ONE_BUCKET_MIB = 1024
POWERSGD_BEGINS_AT = 2  # the minimum; the default is 1000


def wrapped(model: nn.Module, method: str) -> DistributedDataParallel:
    """Wrap the model in DDP with the communication hook of a method.

    PowerSGD gets a single bucket, because on Gloo the all-reduces of several buckets can be
    reordered.
    """
    name, _, rank = method.partition("-")
    if name == "fp32":
        return DistributedDataParallel(model)
    if name == "fp16":
        replica = DistributedDataParallel(model)
        replica.register_comm_hook(None, default_hooks.fp16_compress_hook)
        return replica
    if name != "powersgd":
        raise SystemExit(f"Unknown method {method}. Use fp32, fp16 or powersgd-RANK.")
    dist._DEFAULT_FIRST_BUCKET_BYTES = ONE_BUCKET_MIB << 20
    replica = DistributedDataParallel(model, bucket_cap_mb=ONE_BUCKET_MIB)
    state = powerSGD_hook.PowerSGDState(
        None, matrix_approximation_rank=int(rank), start_powerSGD_iter=POWERSGD_BEGINS_AT
    )
    replica.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return replica


def main() -> None:
    args = options(__doc__.split("\n")[0], "fp32, fp16 or powersgd-RANK").parse_args()
    begin_group()
    model, data = shakespeare.begin(args.seed), shakespeare.train_set()
    replica = wrapped(model, args.method)
    optimizer = torch.optim.Adam(model.parameters(), lr=args.lr)
    lap = Lap(args.log, args.score_every, args.until_loss)
    lap.begin()
    for step, indices in enumerate(shakespeare.batches(args.seed), start=1):
        x_BT, y_BT = data[share(indices)]
        optimizer.zero_grad()
        shakespeare.loss(replica(x_BT), y_BT).backward()
        optimizer.step()
        if lap.step(model, step) or step >= args.steps:
            break
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
