"""One torchft replica that calls `Manager.allreduce`, which survives a failure mid-exchange.

The batch depends only on the step number, so a dropped step is computed again.
"""

from __future__ import annotations

import torch
from torch.nn.utils import parameters_to_vector

from benchmarks.common import shakespeare
from benchmarks.faults import fault_task
from benchmarks.faults.peers.steps import Log, options, share, warm_up
from benchmarks.faults.peers.torchft_parts import managed


def main() -> None:
    args = options(__doc__.split("\n")[0])
    log = Log.of(args.folder, args.rank)
    model, data = fault_task.begin(args.seed), fault_task.train_set()
    optimizer = warm_up(model, data)
    manager = managed(model, optimizer, args.rank, args.lighthouse)
    parameters = list(model.parameters())
    while manager.current_step() < args.steps:
        # Load data before the quorum, as torchft's examples do.
        x_BT, y_BT = share(data, args.seed, manager.current_step(), args.rank)
        manager.start_quorum()
        optimizer.zero_grad()
        shakespeare.loss(model(x_BT), y_BT).backward()
        mean_N = parameters_to_vector([p.grad for p in parameters])
        manager.allreduce(mean_N).wait()
        committed = manager.should_commit()
        if committed:
            for parameter, part in zip(
                parameters, mean_N.split([p.numel() for p in parameters]), strict=True
            ):
                parameter.grad = part.view_as(parameter)
            optimizer.step()
        number = manager.current_step() - 1 if committed else manager.current_step()
        log.step(number, committed, manager.num_participants())
    manager.shutdown(wait=False)


if __name__ == "__main__":
    torch.manual_seed(0)
    main()
