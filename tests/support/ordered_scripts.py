"""Runs a script as one agent, whose coordinator is a list of orders."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.sample_key import SampleKey
from coterie.launch.start.choose_trainer import script_job
from coterie.rounds.agents.runtime import effects
from coterie.scripts.user_loop.group_agent import ScriptContext
from coterie.scripts.user_loop.script import run_script


class Relaunched(BaseException):
    """Stands for the replacement of the agent's process."""


class Orders:
    """The only member of its group: what it sends, and its next orders."""

    def __init__(self, *orders: Any) -> None:
        self.orders, self.sent, self.lost_reason = deque(orders), list[Any](), ""
        self.shared: dict[str, str] = {}

    def send(self, message: Any) -> None:
        self.sent.append(message)

    def relaunch(self, message: Any) -> None:
        raise Relaunched(message)

    def execute(self, effect: Any) -> Any:
        match effect:
            case effects.ReceiveMessage():
                return self.orders.popleft()
            case effects.Compute(run, _) | effects.AwaitUserLoop(run):
                return run()
            case effects.Now():
                return 0.0
            case effects.SendMessage(message):
                return self.send(message)
            case effects.ShareValue(key, value):
                self.shared[key] = value
                return value.replace("1", "2")  # another agent's
            case effects.SendInBackground(make):
                return self.sent.extend(make())
            case effects.AllGather(vector_N):
                return [vector_N]
            case effects.AllReduce(vector_N):
                return vector_N
        return None

    @property
    def checkpoint(self) -> Mapping[str, bytes]:
        assembler = FileAssembler()
        for message in self.sent:
            if isinstance(message, messages.StateChunk):
                assembler.add(message)
        return assembler.files

    def kinds(self) -> list[str]:
        """The kinds of messages that were sent, and printed lines."""
        return [m.text if isinstance(m, messages.ScriptOutput) else m.kind for m in self.sent]


def block(first: int, data_epoch: int = 0) -> messages.Block:
    return messages.Block(
        term=1,
        first_round=first,
        data_epoch=data_epoch,
        spans=((0, 8),),
        shares={"agent-0": 4},
        every=1,
        strategy="chain(Reduce())",
    )


KEY = SampleKey.generate()
MEMBERSHIP = messages.Membership(version=1, members=("agent-0",))
STOP = messages.Stop(reason="enough")
CTRL_C = messages.Stop(reason="interrupted", signal="SIGINT")
SAVE = messages.SendState(group_version=1, ticket=2, includes_model=True)


def offer_epoch(data_epoch: int) -> messages.OfferEpoch:
    return messages.OfferEpoch(group_version=1, data_epoch=data_epoch)


def run(
    folder: Path,
    text: str,
    orders: Orders,
    *args: str,
    files: Mapping[str, bytes] = MappingProxyType({}),
    name: str = "agent-0",
    num_agents: int = 1,
    **keys: str,
) -> str:
    path = folder / "train.py"
    path.write_text(text)
    launcher = keys.pop("launcher", "unknown")
    job = script_job(path, args, {"agents": num_agents, **keys}).with_launcher(launcher)
    hello = messages.Hello(name=name, pid=1, cores=1.0, memory_bytes=1, device="cpu", endpoint="")
    connection = orders.execute, orders.send, lambda: orders.lost_reason
    options = {"relaunch": orders.relaunch, "sample_key": KEY}
    return run_script(ScriptContext(hello, job, files, *connection, **options))


PLAIN = """import torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
model, data = torch.nn.Linear(1, 1), torch.ones(12, 1)
optimizer = torch.optim.SGD(model.parameters())
"""
