"""A member process: reads commands as lines of JSON, and prints an answer to each."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file

from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.data.process_group import PeerToPeerTransport
from coterie.errors import Aborted
from coterie.sync.collective_ops import AllGather, AllReduce, AllToAll, SendRecv
from coterie.sync.parser import parse
from coterie.types import Layout, Message, StepContext

NAMES = ("ann", "bob", "cy")


def run_operation(group: PeerToPeerTransport, operation: Any) -> Any:
    """Carry out a collective operation."""
    match operation:
        case AllReduce(vector_N, among):
            return group.all_reduce(vector_N, among)
        case AllGather(vector_N, among):
            return group.all_gather(vector_N, among)
        case AllToAll(parts, among):
            return group.all_to_all(parts, among)
        case SendRecv(to, origin, vector_N):
            return group.send_receive(to, origin, vector_N)
    raise ValueError(operation)


def agree(group: PeerToPeerTransport, me: str, expression: str, folder: Path) -> torch.Tensor:
    """The result of a round of a strategy, for the rows and weights in a folder."""
    strategy, ctx = parse(expression), StepContext(round=1)
    given = load_file(folder / "rows.safetensors")
    row_N = given["rows_MN"][NAMES.index(me)]
    weights = dict(zip(NAMES, given["weight_M"].tolist(), strict=True))
    layout = Layout(("w",), (tuple(row_N.shape),))
    memory = strategy.init(layout, row_N)
    payload, memory = strategy.encode(row_N, row_N, memory, layout, ctx)
    context = strategy.round_context(me, NAMES, weights, row_N, layout, ctx)
    protocol = strategy.synchronize(Message(me, payload, weights[me]), memory, context, layout)
    answer: Any = None
    while True:
        try:
            answer = run_operation(group, protocol.send(answer))
        except StopIteration as end:
            return end.value[0].vector_K


def carry_out(group: PeerToPeerTransport, order: dict[str, Any]) -> Any:
    match order:
        case {"do": "form", "version": version, "members": members, "me": me, "contacts": contacts}:
            return group.form(version, tuple(members), me, tuple(contacts))
        case {"do": "agree", "me": me, "strategies": strategies, "folder": folder}:
            agreed = {s: agree(group, me, s, Path(folder)) for s in strategies}
            return save_file(agreed, Path(folder) / f"{me}.safetensors")
        case {"do": "total", "value": value}:
            print(json.dumps("begun"), flush=True)
            return group.all_reduce(torch.full((1000,), value))[0].item()
    raise ValueError(order)


def main() -> None:
    torch.set_num_threads(1)
    group = PeerToPeerTransport("127.0.0.1", Inbox())
    print(json.dumps(group.contact), flush=True)
    for line in sys.stdin:
        try:
            answer = carry_out(group, json.loads(line))
        except Aborted as error:
            answer = f"aborted: {error}"
        print(json.dumps(answer), flush=True)
    sys.stdout.flush()
    os._exit(0)  # destructors of groups may wait for killed peers


if __name__ == "__main__":
    main()
