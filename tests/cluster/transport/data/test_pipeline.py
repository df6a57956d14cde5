"""Pipelines compute the gradient of the whole model, and abort instead of hanging.

Most members here are threads of one process, each with its own transport; sockets and groups are
real. Run as a program, this file is one member.
"""

from __future__ import annotations

import copy
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from itertools import chain, count, pairwise
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.control.messages import Heartbeat, Membership
from coterie.cluster.transport.data.peer_links import PeerLinks
from coterie.cluster.transport.data.pipeline import PipelineTransport, schedule_1f1b
from coterie.errors import Aborted, JobError

DEADLINE_S = 60.0  # bounds a test that hangs; none waits for it otherwise
HERE = "127.0.0.1"
NEWS = Membership(version=9, members=("ann",), at_once=True)
CUTS = {1: (), 2: (3,), 3: (1, 3)}  # where the layers of `make_model` are cut


class ObservedInbox(Inbox):
    """An inbox that reports when a thread waits."""

    def __init__(self) -> None:
        super().__init__()
        self.is_waiting = threading.Event()

    def wait(self, done: Callable[[], bool], timeout_s: float | None = None) -> bool:
        self.is_waiting.set()
        return super().wait(done, timeout_s)


class Peer:
    """A member with its transport, inbox and thread."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.inbox = ObservedInbox()
        self.links = PeerLinks(HERE)
        self.transport = PipelineTransport(self.links, self.inbox, self._while_waiting)
        self.num_waits = 0
        self._thread = ThreadPoolExecutor(1)

    @contextmanager
    def _while_waiting(self) -> Iterator[None]:
        self.num_waits += 1
        yield

    def begin(self, act: Callable[..., Any], *args: Any) -> Future[Any]:
        self.inbox.is_waiting.clear()
        return self._thread.submit(act, *args)

    def begin_and_wait(self, act: Callable[..., Any], *args: Any) -> Future[Any]:
        begun = self.begin(act, *args)
        assert self.inbox.is_waiting.wait(DEADLINE_S)
        return begun

    def close(self) -> None:
        self.inbox.put(NEWS)  # ends calls that a failed test left behind
        self._thread.shutdown()
        self.transport.leave()
        self.links.close()


@pytest.fixture
def peers() -> Iterator[list[Peer]]:
    made = [Peer(name) for name in ("ann", "bob", "cy", "dan")]
    yield made
    for peer in made:
        peer.close()


VERSIONS = count(1)


def results(begun: Sequence[Future[Any]]) -> list[Any]:
    return [future.result(DEADLINE_S) for future in begun]


def form(*worker_groups: Sequence[Peer], number: int = 0) -> None:
    number, everyone = number or next(VERSIONS), sorted(chain(*worker_groups), key=lambda p: p.name)
    contacts = {peer.name: peer.links.contact for peer in everyone}
    for worker_group in worker_groups:
        for peer in worker_group:
            peer.transport.form(number, tuple(p.name for p in worker_group), peer.name, contacts)


def make_model(dtype: torch.dtype = torch.float64) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(4, 9), nn.Linear(9, 5), nn.Tanh(), nn.Linear(5, 6), nn.Linear(6, 3)
    ).to(dtype)


def stages_of(model: nn.Sequential, num_stages: int) -> list[nn.Sequential]:
    edges = [0, *CUTS[num_stages], len(model)]
    return [model[start:stop] for start, stop in pairwise(edges)]


class Pairs(NamedTuple):
    inputs: Any
    targets: Any


def pairs(size: int, dtype: torch.dtype = torch.float64) -> Pairs:
    generator = torch.Generator().manual_seed(size)
    inputs = torch.randn(size, 4, generator=generator, dtype=torch.float64)
    return Pairs(inputs.to(dtype), torch.arange(size) % 3)


def run_batch(
    worker_group: Sequence[Peer], stages: Sequence[nn.Module], batch: Pairs, micro: int, loss: Any
) -> list[Any]:
    last = len(worker_group) - 1
    return results(
        [
            peer.begin(
                peer.transport.compute_gradients,
                stage,
                batch.inputs if index == 0 else None,
                batch.targets if index == last else None,
                loss,
                micro,
            )
            for index, (peer, stage) in enumerate(zip(worker_group, stages, strict=True))
        ]
    )


def check_equal(
    worker_group: Sequence[Peer],
    model: nn.Module,
    stages: Sequence[nn.Module],
    batch: Pairs,
    *,
    micro: int = 3,
    loss: Any = F.cross_entropy,
    tolerance: float = 1e-12,
) -> None:
    """Compare loss and gradients with those of the whole model on the whole batch."""
    alone = copy.deepcopy(model)
    alone.zero_grad()
    expected = loss(alone(batch.inputs), batch.targets)
    expected.backward()
    *nothing, value = run_batch(worker_group, stages, batch, micro, loss)
    assert nothing == [None] * (len(worker_group) - 1)
    assert value == pytest.approx(expected.item(), abs=tolerance)
    for (name, mine), theirs in zip(model.named_parameters(), alone.parameters(), strict=True):
        assert mine.grad is not None, name
        torch.testing.assert_close(mine.grad, theirs.grad, rtol=0, atol=tolerance)


# -- results ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("dtype", "tolerance"), [(torch.float64, 1e-12), (torch.float32, 1e-6)], ids=["f64", "f32"]
)
@pytest.mark.parametrize("num_stages", CUTS)
def test_the_gradient_equals_that_of_the_whole_model(
    peers: list[Peer], num_stages: int, dtype: torch.dtype, tolerance: float
) -> None:
    worker_group, model = peers[:num_stages], make_model(dtype)
    form(worker_group)
    for size, micro in ((8, 4), (7, 4), (5, 4), (4, 4), (2, 4), (1, 4), (6, 1), (13, 3)):
        stages, batch = stages_of(model, num_stages), pairs(size, dtype)
        check_equal(worker_group, model, stages, batch, micro=micro, tolerance=tolerance)


def test_waiting_times_are_measured(peers: list[Peer]) -> None:
    for num_stages in (1, 2):
        worker_group = peers[:num_stages]
        form(worker_group)
        stages = stages_of(make_model(), num_stages) if num_stages > 1 else [make_model()]
        run_batch(worker_group, stages, pairs(8), 4, F.cross_entropy)
        assert [peer.transport.waited_s > 0 for peer in worker_group] == [
            num_stages > 1
        ] * num_stages
        assert [peer.num_waits > 0 for peer in worker_group] == [num_stages > 1] * num_stages


def test_the_shape_of_samples_may_change_between_batches(peers: list[Peer]) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv1d(2, 3, 3, padding=1), nn.Conv1d(3, 2, 1)).double()
    form(peers[:2])
    for length in (5, 9, 4):
        values = torch.randn(4, 2, length, dtype=torch.float64)
        batch = Pairs(values, values.flip(2))
        check_equal(peers[:2], model, [model[:1], model[1:]], batch, loss=F.mse_loss)


def test_a_stage_may_start_with_an_operation_in_place(peers: list[Peer]) -> None:
    torch.manual_seed(0)
    layers = (nn.Linear(4, 5), nn.ReLU(inplace=True), nn.Linear(5, 3))
    model = nn.Sequential(*layers).double()
    form(peers[:2])
    check_equal(peers[:2], model, [model[:1], model[1:]], pairs(5))


class Begin(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.near, self.far = nn.Linear(4, 3), nn.Linear(4, 3)

    def forward(self, given: dict[str, Tensor]) -> tuple[Tensor, ...]:
        strided = self.far(given["x"]).t().contiguous().t()
        return given["mask"], self.near(given["x"]), strided, given["x"]


class Middle(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(3, 3)

    def forward(self, mask: Tensor, near: Tensor, far: Tensor, x: Tensor) -> tuple[Tensor, ...]:
        return mask, self.layer(near).relu() + far, far, x


class End(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 3)

    def forward(self, mask: Tensor, near: Tensor, far: Tensor, x: Tensor) -> Tensor:
        return near * mask[:, None] + far + self.layer(x)


class Skips(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.stages = nn.ModuleList([Begin(), Middle(), End()])

    def forward(self, given: Any) -> Tensor:
        begin, middle, end = self.stages
        out: Tensor = end(*middle(*begin(given)))
        return out


def nested_loss(predictions: Tensor, targets: tuple[Tensor, dict[str, Tensor]]) -> Tensor:
    classes, more = targets
    return (F.cross_entropy(predictions, classes, reduction="none") * more["weight"]).mean()


def test_stages_exchange_several_tensors(peers: list[Peer]) -> None:
    torch.manual_seed(0)
    model = Skips().double()
    inputs, classes = pairs(7)
    batch = Pairs(
        {"x": inputs, "mask": torch.arange(7) % 2 == 0},
        (classes, {"weight": torch.linspace(0, 1, 7, dtype=torch.float64)}),
    )
    form(peers[:3])
    check_equal(peers[:3], model, list(model.stages), batch, loss=nested_loss)


def test_gradients_do_not_accumulate_and_frozen_parameters_have_none(peers: list[Peer]) -> None:
    model = make_model()
    model[1].requires_grad_(False)
    form(peers[:2])
    for size in (5, 6):
        run_batch(peers[:2], stages_of(model, 2), pairs(size), 2, F.cross_entropy)
    again = copy.deepcopy(model)
    again.zero_grad()
    F.cross_entropy(again(pairs(6).inputs), pairs(6).targets).backward()
    for mine, theirs in zip(model.parameters(), again.parameters(), strict=True):
        assert (mine.grad is None) == (theirs.grad is None)
        if mine.grad is not None:
            torch.testing.assert_close(mine.grad, theirs.grad, rtol=0, atol=1e-12)


def test_two_worker_groups_can_train_at_once(peers: list[Peer]) -> None:
    form(*(worker_groups := (peers[:2], peers[:1:-1])))
    with ThreadPoolExecutor(2) as at_once:
        models = [make_model(), make_model()]
        checks = [
            at_once.submit(check_equal, worker_group, model, stages_of(model, 2), pairs(size))
            for worker_group, model, size in zip(worker_groups, models, (8, 5), strict=True)
        ]
    assert [check.result() for check in checks] == [None, None]


@pytest.mark.parametrize("num_micro", [1, 2, 5])
@pytest.mark.parametrize("num_stages", [1, 2, 4])
def test_stages_keep_the_smallest_number_of_activations(num_stages: int, num_micro: int) -> None:
    for index in range(num_stages):
        passes = schedule_1f1b(index, num_stages, num_micro)
        assert [n for forward, n in passes if forward] == list(range(num_micro))
        assert [n for forward, n in passes if not forward] == list(range(num_micro))
        kept = most = 0
        for forward, number in passes:
            assert forward or passes.index((True, number)) < passes.index((False, number))
            kept += 1 if forward else -1
            most = max(most, kept)
        assert most == min(num_stages - index, num_micro)


# -- aborting ---------------------------------------------------------------------------------


def test_without_a_pipeline_there_is_no_gradient(peers: list[Peer]) -> None:
    form(peers[:1])
    peers[0].transport.leave()
    with pytest.raises(Aborted, match="there is no pipeline"):
        peers[0].transport.compute_gradients(make_model(), *pairs(3), F.cross_entropy, 2)


def test_pipelines_can_change_within_a_membership(peers: list[Peer]) -> None:
    number = next(VERSIONS)
    for worker_group in (peers[:2], peers[1::-1], peers[:2]):
        form(worker_group, number=number)
        model = make_model()
        check_equal(worker_group, model, stages_of(model, 2), pairs(5))


@pytest.mark.parametrize("index", [0, 1])
def test_an_urgent_message_aborts_a_batch(peers: list[Peer], index: int) -> None:
    worker_group, model = peers[:2], make_model()
    form(worker_group)
    peer, stage = worker_group[index], stages_of(model, 2)[index]
    begun = peer.begin_and_wait(
        peer.transport.compute_gradients, stage, *pairs(6), F.cross_entropy, 3
    )
    peer.inbox.put(Heartbeat())  # not urgent
    peer.inbox.put(NEWS)
    with pytest.raises(Aborted, match="the membership has changed"):
        begun.result(DEADLINE_S)
    with pytest.raises(Aborted, match="there is no pipeline"):
        peer.transport.compute_gradients(stage, *pairs(6), F.cross_entropy, 3)
    assert [peer.inbox.get(0), peer.inbox.get(0)] == [Heartbeat(), NEWS]
    form(worker_group)
    check_equal(worker_group, model, stages_of(model, 2), pairs(7))


def test_an_error_in_one_stage_aborts_the_others(peers: list[Peer]) -> None:
    worker_group, model = peers[:3], make_model()
    form(worker_group)

    def fail(predictions: Tensor, targets: Tensor) -> Tensor:
        raise RuntimeError("the user's loss")

    ann, bob, cy = [
        peer.begin(peer.transport.compute_gradients, stage, *pairs(6), fail, 3)
        for peer, stage in zip(worker_group, stages_of(model, 3), strict=True)
    ]
    with pytest.raises(RuntimeError, match="the user's loss"):
        cy.result(DEADLINE_S)
    for others in (ann, bob):
        with pytest.raises(Aborted, match="an agent has left"):
            others.result(DEADLINE_S)


class Returns(nn.Module):
    def __init__(self, *values: Any) -> None:
        super().__init__()
        self.values = values

    def forward(self, _: Tensor) -> tuple[Any, ...]:
        return self.values


@pytest.mark.parametrize(
    ("values", "found"),
    [
        ((3,), "type int cannot be sent"),
        ((torch.ones(1, dtype=torch.complex64),), "type torch.complex64 cannot be sent"),
    ],
)
def test_unsupported_outputs_are_refused(
    peers: list[Peer], values: tuple[Any, ...], found: str
) -> None:
    form(peers[:2])
    with pytest.raises(JobError, match=found):
        peers[0].transport.compute_gradients(Returns(*values), *pairs(2), F.cross_entropy, 1)


def test_too_many_outputs_are_refused(peers: list[Peer]) -> None:
    form(peers[:2])
    stage = Returns(*[torch.ones(1)] * 40)
    with pytest.raises(JobError, match=r"40 tensors take 162 numbers, and the limit is 128"):
        peers[0].transport.compute_gradients(stage, *pairs(2), F.cross_entropy, 1)


@pytest.mark.parametrize("inputs", [None, torch.tensor(1.0), [], torch.ones(0, 4)])
def test_a_batch_without_samples_is_refused(peers: list[Peer], inputs: Any) -> None:
    form(peers[:1])
    with pytest.raises(JobError, match="needs tensors with samples along their first axis"):
        peers[0].transport.compute_gradients(make_model(), inputs, None, F.cross_entropy, 2)


# -- processes --------------------------------------------------------------------------------


class Killed(nn.Module):
    """Kills its process in the second micro-batch."""

    def __init__(self) -> None:
        super().__init__()
        self.seen = 0

    def forward(self, value: Tensor) -> Tensor:
        self.seen += 1
        if self.seen == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        return value


@contextmanager
def members(orders: Sequence[dict[str, Any]]) -> Iterator[list[subprocess.Popen[str]]]:
    env = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[4] / "src")}
    made = [
        subprocess.Popen(
            [sys.executable, __file__, json.dumps(order)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=env,
            text=True,
        )
        for order in orders
    ]
    try:
        yield made
    finally:
        for process in made:
            process.kill()
            process.communicate()


def contact_of(process: Any) -> str:
    return process.stdout.readline().strip()


def tell(process: Any, contacts: dict[str, str]) -> None:
    print(json.dumps(contacts), file=process.stdin, flush=True)


def finish(processes: Sequence[subprocess.Popen[str]]) -> list[int]:
    return [process.wait(DEADLINE_S) for process in processes]


@pytest.mark.slow
@pytest.mark.processes
def test_pipelines_of_processes_equal_the_whole_model(tmp_path: Path) -> None:
    number, worker_groups = next(VERSIONS), {("ann", "bob"): 7, ("cy", "dan"): 9}
    orders = [
        {"number": number, "worker_group": worker_group, "me": me, "size": size}
        | {"into": str(tmp_path / me)}
        for worker_group, size in worker_groups.items()
        for me in worker_group
    ]
    with members(orders) as processes:
        contacts = {o["me"]: contact_of(each) for o, each in zip(orders, processes, strict=True)}
        for process in processes:
            tell(process, contacts)
        assert finish(processes) == [0] * 4
    for worker_group, size in worker_groups.items():
        model = make_model()
        F.cross_entropy(model(pairs(size).inputs), pairs(size).targets).backward()
        found = {k: v for me in worker_group for k, v in load_file(tmp_path / me).items()}
        for index, parameter in enumerate(model.parameters()):
            torch.testing.assert_close(found[str(index)], parameter.grad, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.processes
def test_a_killed_member_aborts_the_batch_and_can_be_replaced(
    peers: list[Peer], tmp_path: Path
) -> None:
    ann, model = peers[0], make_model()
    worker_group, numbers = ("ann", "bob"), (next(VERSIONS), next(VERSIONS))
    orders = [
        {"number": number, "worker_group": worker_group, "me": "bob", "size": 8}
        | {"into": str(tmp_path / str(number)), "dies": number == numbers[0]}
        for number in numbers
    ]
    stage, inputs = stages_of(model, 2)[0], pairs(8).inputs
    with members(orders) as (first, second):
        tell(first, contacts := {"ann": ann.links.contact, "bob": contact_of(first)})
        ann.transport.form(numbers[0], worker_group, "ann", contacts)
        with pytest.raises(Aborted, match="an agent has left"):
            ann.transport.compute_gradients(stage, inputs, None, F.cross_entropy, 4)
        tell(second, contacts := {"ann": ann.links.contact, "bob": contact_of(second)})
        ann.transport.form(numbers[1], worker_group, "ann", contacts)
        assert ann.transport.compute_gradients(stage, inputs, None, F.cross_entropy, 4) is None
        assert finish([first, second]) == [-signal.SIGKILL, 0]
    alone = make_model()
    F.cross_entropy(alone(inputs), pairs(8).targets).backward()
    for mine, theirs in zip(stage.parameters(), alone.parameters(), strict=False):
        torch.testing.assert_close(mine.grad, theirs.grad, rtol=0, atol=1e-12)


def main() -> None:
    order = json.loads(sys.argv[1])
    torch.set_num_threads(1)
    worker_group, model = tuple(order["worker_group"]), make_model()
    index = worker_group.index(order["me"])
    stage = stages_of(model, len(worker_group))[index]
    if order.get("dies"):
        stage.append(Killed())
    transport = PipelineTransport(links := PeerLinks(HERE), Inbox())
    print(links.contact, flush=True)
    transport.form(order["number"], worker_group, order["me"], json.loads(input()))
    inputs, targets = pairs(order["size"])
    first, last = index == 0, index == len(worker_group) - 1
    transport.compute_gradients(
        stage, inputs if first else None, targets if last else None, F.cross_entropy, 4
    )
    grads = {str(i): p.grad for i, p in enumerate(model.parameters()) if p.grad is not None}
    save_file(grads, order["into"])
    links.close()


if __name__ == "__main__":
    main()
