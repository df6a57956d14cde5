"""Lets the ranks meet between two steps and exchange their states.

A collective would hang if one rank were elsewhere in the script. The ranks therefore first meet in
the store, where any of them can cancel, and use collectives only once all are known to be waiting.
"""

from __future__ import annotations

import functools
import json
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from coterie.machine.dependencies.torch_internals import default_store
from coterie.training.serialization import pack_state, unpack_state

CANCELLED = "null"


def meet(store: Any, name: str, num_others: int, plan: Any, patience_s: float) -> Any:
    """Return the plan on all ranks, or None on all ranks. Only rank 0 passes a plan."""
    arrivals = f"{name}/arrivals"
    outcome = f"{name}/outcome"
    proposal = CANCELLED
    if plan is None:
        store.add(arrivals, 1)
        wait_for(lambda: store.check([outcome]), patience_s)
    elif wait_for(lambda: store.add(arrivals, 0) == num_others, patience_s):
        proposal = json.dumps(plan)
    return json.loads(store.compare_set(outcome, "", proposal))


def exchange(name: str, value: Any, patience_s: float) -> dict[int, Any]:
    """Return the JSON values of the ranks that make this call in time, by rank."""
    store = default_store()
    keys = [f"{name}/{rank}" for rank in range(dist.get_world_size())]
    store.set(keys[dist.get_rank()], json.dumps(value))
    wait_for(lambda: store.check(keys), patience_s)
    return {at: json.loads(store.get(key)) for at, key in enumerate(keys) if store.check([key])}


def wait_for(condition: Callable[[], bool], patience_s: float) -> bool:
    """Poll a condition, and return whether it has held in time."""
    start_s = time.monotonic()
    while not condition():
        if (waited_s := time.monotonic() - start_s) > patience_s:
            return False
        time.sleep(min(0.05, 0.0002 + waited_s / 10))
    return True


class Peers:
    """The ranks of the default process group. All of them must make the same calls."""

    def __init__(self) -> None:
        self.rank = dist.get_rank()
        self.size = dist.get_world_size()
        self._num_meetings = 0
        self._used_keys: list[str] = []

    @functools.cached_property
    def _group(self) -> Any:
        return dist.new_group(backend="gloo")

    def meet(self, num_steps: int, plan: Any, patience_s: float) -> Any:
        """Return the plan of rank 0 if all ranks arrive after this step, and otherwise None."""
        name = f"coterie/{self._num_meetings}/{num_steps}"
        store = default_store()
        self._num_meetings += 1
        agreed = meet(store, name, self.size - 1, None if self.rank else plan, patience_s)
        if agreed is not None and not self.rank:
            for key in self._used_keys:
                store.delete_key(key)
            self._used_keys = [f"{name}/arrivals", f"{name}/outcome"]
        return agreed

    def gather(self, tree: Any) -> list[Any]:
        """Return the trees of all ranks on rank 0, and an empty list on the others."""
        if self.rank:
            self._send(tree, 0)
            return []
        return [tree, *map(self._receive, range(1, self.size))]

    def scatter(self, tree_for: Callable[[int], Any]) -> Any:
        """Return this rank's tree. Only rank 0 calls `tree_for`."""
        if self.rank:
            return self._receive(0)
        for rank in range(1, self.size):
            self._send(tree_for(rank), rank)
        return tree_for(0)

    def share(self, tree: Any) -> list[Any]:
        """Return the trees of all ranks on all ranks."""
        trees = self.gather(tree)
        return list(self.scatter(lambda _: trees))

    def _send(self, tree: Any, rank: int) -> None:
        data = torch.frombuffer(bytearray(pack_state(tree)), dtype=torch.uint8)
        dist.send(torch.tensor([len(data)], device="cpu"), rank, self._group)
        dist.send(data, rank, self._group)

    def _receive(self, rank: int) -> Any:
        num_bytes = torch.tensor([0], device="cpu")
        dist.recv(num_bytes, rank, self._group)
        data = torch.empty(int(num_bytes), dtype=torch.uint8, device="cpu")
        dist.recv(data, rank, self._group)
        return unpack_state(data.numpy().tobytes())
