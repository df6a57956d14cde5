"""The loop of a worker process, which reads batches and reports what else the reading did."""

from __future__ import annotations

import random
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from coterie.machine.processes.fork_safety import reseed
from coterie.machine.processes.isolated_fork import Output
from coterie.tasks.inputs.processes import refusals
from coterie.tasks.inputs.processes.module_variables import Namespace, Variable, VariableUses
from coterie.tasks.inputs.processes.packing import Packed, is_same, pack
from coterie.tasks.inputs.processes.state_watch import GENERATOR, StateWatch, global_random_state

NUM_REPEATED_SAMPLES = 8


@dataclass(frozen=True)
class Response:
    """A batch, or the reason why the training thread has to read it."""

    batch: Any = None
    refusal: str = ""  # No later batch may come from a worker either.
    failure: str = ""  # This is the refusal if it happens often.
    variables: frozenset[Variable] = frozenset()  # were used, but are not watched yet


@dataclass(frozen=True)
class Worker:
    """What a fork needs in order to serve requests, each of which is (indices, must_repeat)."""

    read: Callable[[Sequence[int]], Any]
    watch: StateWatch
    namespaces: list[Namespace]
    variables: set[Variable]
    num_threads: int

    def serve(self, connection: socket.socket, output: Output) -> None:
        self.watch.start()
        torch.set_num_threads(self.num_threads)
        _reseed()
        uses = VariableUses(self.namespaces, self.variables)
        while True:
            indices, must_repeat = Packed.receive(connection).unpack({})
            response = self._respond(indices, must_repeat, uses, output)
            try:
                packed = pack(response, self.watch.definitions)
            except Exception as error:
                packed = pack(Response(refusal=refusals.unsendable(error)), {})
            packed.send(connection)

    def _respond(
        self, indices: Sequence[int], must_repeat: bool, uses: VariableUses, output: Output
    ) -> Response:
        response = Response()
        if must_repeat:
            response = self._read_twice(indices[:NUM_REPEATED_SAMPLES])
        if response.failure:  # `collate` may need a whole batch.
            response = self._read_twice(indices)
        if not (response.refusal or response.failure or uses.found):
            response = self._read_once(indices)
        has_written = output.take()
        if response.refusal:
            return response
        if uses.found:
            return Response(variables=frozenset(uses.found))
        return Response(failure=refusals.PRINTS) if has_written else response

    def _read_twice(self, indices: Sequence[int]) -> Response:
        """Reveal a state that the watch cannot see, or a dependence on the global seeds."""
        first = self._read_once(indices)
        if first.refusal or first.failure:
            return first
        _reseed()
        second = self._read_once(indices)
        if second.refusal or is_same(first.batch, second.batch):
            return second
        return Response(refusal=refusals.UNREPEATABLE)

    def _read_once(self, indices: Sequence[int]) -> Response:
        random_state = global_random_state()
        try:
            response = Response(self.read(indices))
        except Exception:
            response = Response(failure=refusals.RAISES)
        changed = self.watch.change()
        if changed.startswith(GENERATOR) or global_random_state() != random_state:
            return Response(refusal=refusals.RANDOM)
        return Response(refusal=refusals.stateful(changed)) if changed else response


def _reseed() -> None:
    reseed()
    random.seed()
