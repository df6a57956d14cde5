"""One torchft replica that uses its DDP and optimizer wrappers."""

from __future__ import annotations

from torchft import DistributedDataParallel
from torchft import Optimizer as Managed

from benchmarks.common import shakespeare
from benchmarks.faults import fault_task
from benchmarks.faults.peers.steps import Log, options, share, warm_up
from benchmarks.faults.peers.torchft_parts import managed


def main() -> None:
    args = options(__doc__.split("\n")[0])
    log = Log.of(args.folder, args.rank)
    model, data = fault_task.begin(args.seed), fault_task.train_set()
    bare = warm_up(model, data)
    manager = managed(model, bare, args.rank, args.lighthouse)
    replica, optimizer = DistributedDataParallel(manager, model), Managed(manager, bare)
    while manager.current_step() < args.steps:
        # Load data before the quorum, as torchft's examples do.
        x_BT, y_BT = share(data, args.seed, manager.current_step(), args.rank)
        optimizer.zero_grad()  # asks for a quorum
        shakespeare.loss(replica(x_BT), y_BT).backward()
        # Healing changes the step number, so only the optimizer's state shows whether this step
        # counted.
        steps = num_steps(bare)
        optimizer.step()
        committed = num_steps(bare) != steps
        number = manager.current_step() - 1 if committed else manager.current_step()
        log.step(number, committed, manager.num_participants())
    manager.shutdown(wait=False)


def num_steps(optimizer: object) -> float:
    states = optimizer.state.values()  # type: ignore[attr-defined]
    return float(next((state["step"] for state in states), 0.0))


if __name__ == "__main__":
    main()
