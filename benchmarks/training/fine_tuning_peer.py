"""One rank of a plain fine-tuning loop: alone, with DDP, or with torchft's DiLoCo."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.common.lap import Lap, begin_group, options

from benchmarks.training import fine_tuning_task as task  # isort: skip

PATIENCE = timedelta(minutes=20)  # a round takes minutes on a slow link


@contextmanager
def replica_of(
    model: nn.Module, optimizer: torch.optim.Optimizer, method: str
) -> Iterator[nn.Module]:
    """Wrap the model for a method. Every rank has loaded it, so no weights are broadcast."""
    if method == "alone":
        yield model
    elif method == "ddp":
        unused = hasattr(model, "dinov2")  # its mask token gets no gradient
        yield DistributedDataParallel(model, init_sync=False, find_unused_parameters=unused)
    else:
        from benchmarks.sync.peers.torchft_diloco import diloco

        # torchft averages every parameter that it is given, so pass only the trainable ones.
        trained = nn.ParameterList(p for p in model.parameters() if p.requires_grad)
        with diloco(trained, optimizer, int(method.partition("-")[2]), PATIENCE):
            yield model


def main() -> None:
    parser = options(__doc__.split("\n")[0], "alone, ddp or diloco-H")
    parser.add_argument("--workload", choices=task.WORKLOADS, required=True)
    parser.add_argument("--no-scores", action="store_true", help="skip evaluations")
    args = parser.parse_args()
    begin_group()
    torch.set_flush_denormal(True)
    model, optimizer = task.begin(args.workload, args.seed)
    steps = partial(task.batches, args.workload, args.seed, dist.get_rank(), dist.get_world_size())
    model(**{key: value[:2] for key, value in next(steps()).items()}).loss.backward()  # warm-up
    held_out = partial(task.held_out_loss, test=task.test_set(args.workload))
    score = (lambda model: math.inf) if args.no_scores else held_out
    batch = task.WORKLOADS[args.workload].job.batch
    lap = Lap(args.log, args.score_every, args.until_loss, score, batch)
    with replica_of(model, optimizer, args.method) as replica:
        lap.begin(first_loss=score(model) if dist.get_rank() == 0 else None)
        for step, data in enumerate(steps(), start=1):
            optimizer.zero_grad()
            replica(**data).loss.backward()
            optimizer.step()
            if lap.step(model, step) or step >= args.steps:
                break
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
