"""Runs scenarios on three ranks, first with Gloo and then with Coterie's backend on two hosts.

The ranks are forked, so that torch is imported only once. Each saves its results in a file.
"""

import os
import sys
import warnings
from datetime import timedelta
from multiprocessing import Pipe
from pathlib import Path

import psutil
import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.distributed.checkpoint as dcp
import torch.distributed.nn.functional as differentiable
from torch import nn
from torch.distributed import init_process_group
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel as DDP

from coterie.cluster.transport.data.address_store import AddressStoreServer
from coterie.errors import JobError
from coterie.scripts.ranks.backend.group import CoterieGroup
from coterie.scripts.ranks.backend.install import install_backend
from coterie.scripts.ranks.contract import RankNetwork

HOSTS = ("127.0.0.1", "127.0.0.1", "127.0.0.2")
SIZE = len(HOSTS)


def net():
    torch.manual_seed(0)
    layers = nn.Linear(8, 96), nn.BatchNorm1d(96), nn.Dropout(), nn.Linear(96, 96), nn.Linear(96, 2)
    return nn.Sequential(*layers).double()


def train(model, optimizer=None, num_steps=4, batch=lambda: torch.randn(6, 8).double()):
    torch.manual_seed(dist.get_rank())
    optimizer = optimizer or torch.optim.SGD(model.parameters(), 0.01)
    for _ in range(num_steps):
        optimizer.zero_grad()
        model(batch()).square().mean().backward()
        optimizer.step()
    return model


def weights(model):
    return [
        t.full_tensor() + 0 if hasattr(t, "to_local") else t for t in model.state_dict().values()
    ]


def ddp(rank):
    unused = net()
    unused.extra = nn.Parameter(torch.ones(2).double())
    models = (
        DDP(net(), bucket_cap_mb=0.001),
        DDP(net(), static_graph=True, gradient_as_bucket_view=True),
        DDP(unused, find_unused_parameters=True),
    )
    return [weights(train(model)) for model in models]


def hooks(rank):
    pair = dist.new_group([1, 2])  # The sum of two ranks does not depend on the order.
    if rank == 0:
        return []
    half, low_rank = (DDP(net(), process_group=pair) for _ in range(2))
    half.register_comm_hook(pair, default_hooks.fp16_compress_hook)
    state = powerSGD_hook.PowerSGDState(pair, start_powerSGD_iter=2)
    low_rank.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return weights(train(half)), weights(train(low_rank))


def join(rank):
    with (model := DDP(net())).join():
        train(model, num_steps=2 + rank)
    return weights(model)


def sparse(rank):
    model = DDP(nn.Embedding(20, 3, sparse=True).double())
    dist.all_reduce(tensor := (rank * torch.eye(3)).to_sparse())
    return weights(train(model, batch=lambda: torch.randint(20, (1 + rank,)))), tensor.to_dense()


def zero(rank):
    model = DDP(net())
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1, momentum=0.9)
    train(model, optimizer)
    optimizer.consolidate_state_dict()
    return weights(model), rank or optimizer.state_dict()["state"]


def fsdp(rank):
    trained, loaded = net(), net()
    for model in (trained, loaded):
        fully_shard(model[3])
        fully_shard(model)
    dcp.save(train(trained).state_dict(), checkpoint_id="checkpoint")
    dcp.async_save(trained.state_dict(), checkpoint_id="checkpoint").result()
    dcp.load(loaded.state_dict(), checkpoint_id="checkpoint")
    flat = train(FullyShardedDataParallel(net(), device_id=torch.device("cpu")))
    return weights(trained), weights(loaded), [each.data for each in flat.parameters()]


def objects(rank):
    everyone, gathered, shared, part, letter = [0] * SIZE, [0] * SIZE, [rank], [0], [rank]
    dist.all_gather_object(everyone, [rank] * rank)
    dist.gather_object({"rank": rank}, gathered if rank == 1 else None, dst=1)
    dist.broadcast_object_list(shared, src=2)
    dist.scatter_object_list(part, [4, [5], 6], src=1)
    if rank == 0:
        dist.send_object_list([7], dst=2)
    elif rank == 2:
        assert dist.recv_object_list(letter, src=0) == 0
    dist.monitored_barrier()
    return everyone, gathered, shared, part, letter


def functional_forms(rank):
    tensor, world = torch.arange(6.0) + rank, dist.group.WORLD
    results = [
        functional.all_reduce(tensor, "avg", world),
        functional.broadcast(tensor, 1, world),
        functional.all_gather_tensor(tensor, 0, world),
        functional.reduce_scatter_tensor(tensor, "max", 0, world),
        functional.all_to_all_single(tensor, None, None, world),
        *functional.all_reduce_coalesced([tensor, tensor[:2]], "sum", world),
    ]
    with dist._coalescing_manager():
        dist.all_reduce(tensor)
    torch.cat(differentiable.all_gather(tensor.requires_grad_())).square().sum().backward()
    return [each + 0 for each in results], tensor.grad


def compiled(rank):
    @torch.compile(backend="eager")
    def communicate(tensor):
        dist.all_reduce(tensor := tensor + 1)
        dist.all_reduce(tensor, async_op=True).wait()
        dist.broadcast(tensor := tensor + rank, 1)
        future = dist.all_reduce(tensor, async_op=True).get_future()
        return future.then(lambda done: done.value()[0] + 1).wait()

    return weights(train(torch.compile(DDP(net()), backend="eager"))), communicate(torch.ones(2))


def ring(rank):
    send = dist.P2POp(dist.isend, torch.randn(9000) + rank, (rank + 1) % SIZE)
    receive = dist.P2POp(dist.irecv, torch.empty(9000), (rank - 1) % SIZE)
    for work in dist.batch_isend_irecv([send, receive]):
        work.wait()
    return receive.tensor


def check_creation(network):
    with pytest.raises(JobError, match=f"rank 0 of 1, but this process is rank {network.rank}"):
        init_process_group("gloo", rank=0, world_size=1)
    own = {"rank": network.rank, "world_size": SIZE}
    for initialize in (
        lambda: init_process_group("nccl", "tcp://127.0.0.1:1", **own),
        lambda: dist.init_process_group("cpu:gloo,cuda:nccl", device_id=0),
        lambda: dist.init_process_group("mpi", "file:///missing/file", **own),
        lambda: dist.init_process_group(store=dist.HashStore(), **own),
        lambda: dist.init_device_mesh("cpu", (SIZE, 1)),
    ):
        initialize()
        for group in (dist.group.WORLD, dist.new_group(backend="gloo")):
            dist.all_reduce(total := torch.ones(1), group=group)
            assert (total, dist.get_backend(group)) == (SIZE, "gloo")
            assert isinstance(group, CoterieGroup) == network.encrypts
        ports = [c for c in psutil.Process().net_connections() if c.status == "LISTEN"]
        assert {port.laddr.ip for port in ports} <= {network.address}
        dist.barrier()
        dist.destroy_process_group()


def check_own_backend(rank):
    model = DDP(net(), bucket_cap_mb=0.001)  # Gloo mixes up the buckets of this hook.
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    train(model)
    total = functional.all_reduce(torch.ones(1), "sum", dist.group.WORLD)
    with dist._coalescing_manager(device=torch.device("cpu")):
        dist.all_reduce(total)
    assert total == SIZE**2
    model = DDP(net(), process_group=(group := dist.new_group()))
    loss = model(torch.ones(2, 8).double()).sum()
    with pytest.raises(RuntimeError, match="called barrier"):
        loss.backward() if rank else dist.barrier(group)
    with pytest.raises(RuntimeError, match="called barrier"):
        functional.all_reduce(torch.ones(1), "sum", group).wait()
    # The other ranks exit without waiting or destroying the group.
    work = dist.all_reduce(total := torch.ones(1 << 20), async_op=True)
    assert rank != 1 or (work.wait() and total.eq(SIZE).all())


def run_rank(network):
    install_backend(network)
    check_creation(network)
    dist.init_process_group(timeout=timedelta(minutes=2))
    warnings.simplefilter("ignore")
    results = {}
    for scenario in (
        ddp,
        hooks,
        join,
        sparse,
        zero,
        fsdp,
        objects,
        functional_forms,
        compiled,
        ring,
    ):
        torch.manual_seed(0)
        results[scenario.__name__] = scenario(network.rank)
    torch.save(results, Path(f"{'coterie' if network.encrypts else 'gloo'}-{network.rank}.pt"))
    if network.encrypts:
        check_own_backend(network.rank)
    else:
        dist.barrier()
        os._exit(0)  # Gloo's threads can abort the interpreter's exit.


def main():
    torch.set_num_threads(1)
    torch.optim.SGD(net().parameters())  # This imports the compiler before the forks.
    pipes = {}
    for attempt in range(2):
        for rank, host in enumerate(HOSTS):
            incoming, outgoing = Pipe(duplex=False)
            if not (pid := os.fork()):
                outgoing.close()
                store = incoming.recv()
                run_rank(RankNetwork(rank, SIZE, store, attempt, host, "", False, bool(attempt)))
                return
            pipes[pid] = outgoing
    endpoint, pids = AddressStoreServer(HOSTS[0]).endpoint, list(pipes)
    for world in (pids[:SIZE], pids[SIZE:]):
        for pid in world:
            pipes[pid].send(endpoint)
        if any(statuses := [os.waitpid(pid, 0)[1] for pid in world]):
            sys.exit(f"The ranks ended with the statuses {statuses}.")


if __name__ == "__main__":
    main()
