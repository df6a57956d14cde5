"""A script's own loop on two members in memory learns what it learns alone."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, cast

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler, StepLR
from torch.utils.data import DataLoader

from coterie.cluster.transport.control import messages
from coterie.errors import TrainingError
from coterie.scripts.user_loop.batches.batch_order import BatchOrder
from coterie.scripts.user_loop.batches.prefetch import fetch_batch
from coterie.scripts.user_loop.batches.shared_loader import SharedLoader
from coterie.scripts.user_loop.dry_run import setup_from_script
from coterie.scripts.user_loop.loop import ScriptLoop, SharedOptimizer
from coterie.scripts.user_loop.losses.summed_loss import LoaderSizes, SummedLosses
from coterie.scripts.user_loop.steps.micro_batches import split_batch
from coterie.scripts.user_loop.steps.schedules import SchedulerProxy, SharedScheduler
from coterie.scripts.user_loop.steps.script_calls import follow_script, wrap_backward
from coterie.scripts.user_loop.wrappers import PreparedObjects
from coterie.sync import fragments
from coterie.sync.parser import parse
from coterie.training.learner import ModelLearner
from coterie.training.sample_order import SampleOrder


@dataclass
class Mine:
    """What a script holds, on one of two agents or alone."""

    model: nn.Module
    optimizer: Any
    loader: Any
    scheduler: Any = None
    clip: Callable[[float], Any] = lambda norm: None
    num: int = 0  # samples that were seen


Script = Callable[[Mine], None]


class Alone:
    """The same batches that all agents see together, one step after the other."""

    def __init__(self, pairs: Any, batch: int, num_passes: int) -> None:
        self.loader = DataLoader(pairs, batch_size=batch)
        self.left = iter(range(num_passes))

    def __iter__(self) -> Iterator[Any]:
        indices = SampleOrder(40, 0).indices(next(self.left), [(0, 40)])
        size = cast(int, self.loader.batch_size)
        return (fetch_batch(self.loader, indices[a : a + size]) for a in range(0, 40, size))


def net() -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 2)).double()


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.9)


class ScriptGroup:
    """Members whose loops run in threads, in turn with their workers."""

    def __init__(self, env: Any, script: Script, accumulate: int = 1, scheduled: bool = False):
        self.env, self.script, self.accumulate = env, script, accumulate
        self.scheduled, self.errors = scheduled, dict[str, Exception]()
        self.mine: dict[str, Mine] = {}
        self.loops: dict[str, ScriptLoop] = {}
        self.schedules: dict[str, SharedScheduler] = {}
        self.group = env.group("a", "b", setup=self.setup)
        for name, schedule in self.schedules.items():
            self.group.workers[name].learner.scheduler = cast(LRScheduler, schedule)
        for name in self.loops:
            threading.Thread(target=self.run_script, args=(name,), daemon=True).start()
        self.group.send(env.membership(1, "a", "b"))

    def setup(self, name: str) -> Any:
        model = net()
        optimizer, loader = sgd(model), DataLoader(self.env.samples, 8 // self.accumulate, True)
        assert loader.batch_size is not None
        order = BatchOrder(loader, self.env.samples, self.accumulate)
        loop = ScriptLoop(model, optimizer, loader.batch_size, self.accumulate, order)
        loop.summed_losses = SummedLosses(sizes=LoaderSizes(loader.batch_size, self.accumulate, 40))
        mine = Mine(
            model,
            SharedOptimizer(optimizer, loop),
            SharedLoader(loader, loop, loop.handoff._requests.get, "cpu"),
        )
        if self.scheduled:
            self.schedules[name] = SharedScheduler(StepLR(optimizer, 2, 0.5), loop)
            mine.scheduler = SchedulerProxy(self.schedules[name])
        mine.clip = lambda norm: setattr(loop, "max_norm", norm)
        self.loops[name], self.mine[name] = loop, mine
        return setup_from_script("t", PreparedObjects(model, optimizer, loader), loop, seed=0)

    def run_script(self, name: str) -> None:
        follow_script(self.loops[name].seen_loss.note)
        wrap_backward(self.loops[name].backward)
        try:
            self.script(self.mine[name])
        except Exception as error:  # a thread that died would leave its worker waiting
            self.errors[name] = error
        self.loops[name].drain_requests(self.group.sent[name].append)

    def workers(self) -> list[Any]:
        return list(self.group.workers.values())

    def offer_epoch(self, data_epoch: int) -> None:
        self.group.send(messages.OfferEpoch(group_version=1, data_epoch=data_epoch))

    def learn(self, num_passes: int = 1, **given: Any) -> list[Tensor]:
        for data_epoch in range(num_passes):
            self.offer_epoch(data_epoch)
            first = 5 * data_epoch + 1
            spans = {"spans": ((0, 40),), "data_epoch": data_epoch, "grid": 8, **given}
            self.group.send(self.env.block(1, first, 40, **spans))
        self.offer_epoch(num_passes)
        return cast(list[Tensor], self.group.vectors())


def alone(script: Script, pairs: Any, num_passes: int = 1, scheduled: bool = False) -> Tensor:
    model = net()
    optimizer = sgd(model)
    mine = Mine(model, optimizer, Alone(pairs, 8, num_passes))
    mine.scheduler = StepLR(optimizer, 2, 0.5) if scheduled else None
    mine.clip = lambda norm: nn.utils.clip_grad_norm_(model.parameters(), norm)
    script(mine)
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


def loss_of(mine: Mine, batch: Any) -> Tensor:
    inputs, targets = batch
    mine.num += len(inputs)
    return F.cross_entropy(mine.model(inputs.double()), targets + (inputs[:, 0] > 0))


def plain(mine: Mine) -> None:
    for batch in mine.loader:
        loss_of(mine, batch).backward()
        mine.optimizer.step()
        mine.optimizer.zero_grad()


def zero_first(mine: Mine) -> None:
    for batch in mine.loader:
        mine.optimizer.zero_grad()
        loss_of(mine, batch).backward()
        mine.optimizer.step()


def by_closure(mine: Mine) -> None:
    for batch in mine.loader:

        def closure(batch: Any = batch) -> Tensor:
            mine.optimizer.zero_grad()
            loss = loss_of(mine, batch)
            loss.backward()
            return loss

        assert mine.optimizer.step(closure).item() > 0


def clipped(mine: Mine) -> None:
    for batch in mine.loader:
        loss_of(mine, batch).backward()
        mine.clip(0.05)
        mine.optimizer.step()
        mine.optimizer.zero_grad()


def scaled(mine: Mine) -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    for batch in mine.loader:
        with torch.autocast("cpu", enabled=False):
            loss = loss_of(mine, batch)
        scaler.scale(loss).backward()
        scaler.step(mine.optimizer)
        scaler.update()
        mine.optimizer.zero_grad()


@pytest.fixture(params=[1, 1 << 22], autouse=True)
def bucket_bytes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    """Parts of a gradient: many, so that most are handed out before the loop steps, or one."""
    monkeypatch.setattr(fragments, "BUCKET_BYTES", request.param)
    return cast(int, request.param)


@pytest.mark.slow
@pytest.mark.parametrize("script", [plain, zero_first, by_closure, clipped, scaled])
def test_two_members_learn_what_one_machine_learns(env: Any, script: Script) -> None:
    scripts = ScriptGroup(env, script)
    wanted = alone(script, env.samples)
    for vector in scripts.learn():
        assert torch.allclose(vector, wanted, rtol=1e-12, atol=1e-14)
    assert [mine.num for mine in scripts.mine.values()] == [25, 15]  # each sample once


def torch_clipped(mine: Mine) -> None:
    for batch in mine.loader:
        loss_of(mine, batch).backward()
        nn.utils.clip_grad_norm_(mine.model.parameters(), 0.05)
        mine.optimizer.step()
        mine.optimizer.zero_grad()


def clamped_unseen(mine: Mine) -> None:
    for batch in mine.loader:
        loss_of(mine, batch).backward()
        for parameter in mine.model.parameters():
            assert parameter.grad is not None
            parameter.grad.data.clamp_(-0.01, 0.01)  # no version of autograd's counts this
        mine.optimizer.step()
        mine.optimizer.zero_grad()


def twice_backward(mine: Mine) -> None:
    for batch in mine.loader:
        loss_of(mine, batch).backward()
        sum(p.square().sum() for p in mine.model.parameters()).backward()  # type: ignore[union-attr]
        mine.optimizer.step()
        mine.optimizer.zero_grad()


def replaced(mine: Mine) -> None:
    for batch in mine.loader:
        loss_of(mine, batch).backward()
        for parameter in mine.model[0].parameters():  # type: ignore[index]
            parameter.grad = None  # frozen by hand
        mine.optimizer.step()
        mine.optimizer.zero_grad()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "edits_gradients"),
    [
        (plain, False),
        (zero_first, False),
        (clipped, False),
        (scaled, True),
        (torch_clipped, True),
        (clamped_unseen, True),
        (twice_backward, True),
        (replaced, True),
    ],
)
def test_streamed_gradients_equal_those_that_the_loop_leaves(
    env: Any, bucket_bytes: int, script: Script, edits_gradients: bool
) -> None:
    streamed, whole = ScriptGroup(env, script), ScriptGroup(env, script)
    agreed = streamed.learn()
    assert torch.equal(agreed[0], agreed[1])
    for vector_N in whole.learn(hands_out=False):
        assert (vector_N - agreed[0]).abs().max() < 1e-12
    reports = [
        report.edits_gradients for report in streamed.group.sent_by("a", messages.RoundReport)
    ]
    assert any(reports) == (edits_gradients and bucket_bytes == 1)
    assert not any(
        report.edits_gradients for report in whole.group.sent_by("a", messages.RoundReport)
    )


def test_batches_of_one_step_count_by_their_samples(env: Any) -> None:
    def accumulating(mine: Mine) -> None:
        for number, batch in enumerate(mine.loader, start=1):
            (loss_of(mine, batch) / 2).backward()
            if number % 2 == 0:
                mine.optimizer.step()
                mine.optimizer.zero_grad()

    wanted = alone(plain, env.samples)
    for vector in ScriptGroup(env, accumulating, accumulate=2).learn():  # of 5 samples: 3 and 2
        assert torch.allclose(vector, wanted, rtol=1e-12, atol=1e-14)


def test_a_step_before_all_its_batches_is_skipped(env: Any) -> None:
    def eager(mine: Mine) -> None:
        for batch in mine.loader:
            (loss_of(mine, batch) / 2).backward()
            mine.optimizer.step()
            mine.optimizer.zero_grad()

    def first(mine: Mine) -> None:
        for batch in mine.loader:
            mine.optimizer.zero_grad()
            (loss_of(mine, batch) / 2).backward()
            mine.optimizer.step()

    wanted = alone(plain, env.samples)
    for vector in (
        v for loop in (eager, first) for v in ScriptGroup(env, loop, accumulate=2).learn()
    ):
        assert torch.allclose(vector, wanted, rtol=1e-12, atol=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("is_of_every_step", [True, False])
def test_a_schedule_counts_common_steps(env: Any, is_of_every_step: bool) -> None:
    def scheduled(mine: Mine) -> None:
        for _ in range(4):
            for batch in mine.loader:
                loss_of(mine, batch).backward()
                mine.optimizer.step()
                mine.optimizer.zero_grad()
                if is_of_every_step:
                    mine.scheduler.step()
            if not is_of_every_step:
                mine.scheduler.step()

    wanted = alone(scheduled, env.samples, 4, scheduled=True)
    scripts = ScriptGroup(env, scheduled, scheduled=True)
    for vector in scripts.learn(4):
        assert torch.allclose(vector, wanted, rtol=1e-12, atol=1e-14)
    assert scripts.mine["a"].scheduler.get_last_lr() == [0.2 / (2**10 if is_of_every_step else 4)]


@pytest.mark.parametrize(
    ("strategy", "every"),
    [
        ("chain(ErrorFeedback(Int8()), Reduce())", 1),
        ("chain(Every(2), Reduce(), Outer(1.0))", 2),
        ("chain(Every(2, overlap=1), Reduce(), Outer(1.0))", 2),
    ],
)
def test_members_synchronise_by_their_strategy(env: Any, strategy: str, every: int) -> None:
    scripts = ScriptGroup(env, plain)
    scripts.learn(strategy=strategy, every=every)
    first, second = (worker.global_params() for worker in scripts.group.workers.values())
    assert torch.equal(first, second)
    assert not torch.equal(first, torch.cat([p.detach().reshape(-1) for p in net().parameters()]))
    assert scripts.mine["a"].num + scripts.mine["b"].num == 40


def test_a_member_without_samples_in_a_round_follows_the_schedule(env: Any) -> None:
    def scheduled(mine: Mine) -> None:
        for _ in range(2):
            for batch in mine.loader:
                loss_of(mine, batch).backward()
                mine.optimizer.step()
                mine.scheduler.step()

    scripts = ScriptGroup(env, scheduled, scheduled=True)
    scripts.offer_epoch(0)
    scripts.group.send(env.block(1, 1, 9))  # of the second round's only sample b has none
    scripts.group.send(env.block(1, 3, 40, spans=((9, 40),)))
    first, second = scripts.group.vectors()
    assert torch.equal(first, second)
    rates = [worker.learner.optimizer.param_groups[0]["lr"] for worker in scripts.workers()]
    assert rates[0] == rates[1] == 0.2 / 2**2  # The scripts still wait in their third step.


def dropping(*numbers: int, on: tuple[int, ...] = (3, 5, 8)) -> Script:
    """A loop that steps on no such batch, as where a scaler finds that its scale overflows."""

    def script(mine: Mine) -> None:
        for number, batch in enumerate(mine.loader):
            loss_of(mine, batch).backward()
            if number not in numbers or len(batch[0]) not in on:
                mine.optimizer.step()
            mine.optimizer.zero_grad()

    return script


def test_a_batch_that_one_member_skips_counts_for_the_others(env: Any) -> None:
    scripts = ScriptGroup(env, dropping(1, on=(5,)))
    first, second = scripts.learn()
    assert torch.equal(first, second)
    reports = scripts.group.sent_by("b", messages.RoundReport)
    assert [report.first_round for report in reports if report.cohort == ("b",)] == [2]
    assert not scripts.group.sent_by("a", messages.RoundSkipped)  # nothing is wrong with it


@pytest.mark.parametrize(
    ("strategy", "apart"), [("chain(Reduce())", 1e-12), ("chain(Fp16(), Reduce())", 1e-2)]
)
def test_no_member_steps_on_a_batch_that_all_skip(env: Any, strategy: str, apart: float) -> None:
    script = dropping(0, 1, 3)
    scripts = ScriptGroup(env, script)
    first, second = scripts.learn(strategy=strategy)
    assert torch.equal(first, second)
    assert (first - alone(script, env.samples)).abs().max() < apart
    reports = scripts.group.sent_by("a", messages.RoundReport)
    assert {report.cohort for report in reports} == {("a", "b")}
    assert sum(report.num_samples for report in reports) == 25


def test_a_loop_that_skips_all_batches_ends_the_run(env: Any) -> None:
    def hopeless(mine: Mine) -> None:
        for _ in range(9):
            dropping(*range(5))(mine)

    scripts = ScriptGroup(env, hopeless)
    scripts.learn(5)
    (failed,) = scripts.group.sent_by("a", messages.RunFailed)
    assert failed.reason.startswith("a: The script skipped 20 batches in a row")


def test_a_skipped_step_does_not_end_local_steps(env: Any) -> None:
    scripts = ScriptGroup(env, dropping(1))
    scripts.learn(strategy="chain(Every(5), Reduce(), Outer(1.0))", every=5)
    for worker in scripts.workers():
        assert worker.learner.optimizer.state  # it remembers the other steps
    assert not scripts.group.sent_by("a", messages.RoundSkipped)


@pytest.mark.parametrize("num", [1, 2])
def test_reading_single_batches_begins_no_epoch(env: Any, num: int) -> None:
    lengths: list[int] = []

    def curious(mine: Mine) -> None:
        for _ in range(num):
            next(iter(mine.loader))
        for _ in range(2):
            before = mine.num
            plain(mine)
            lengths.append(mine.num - before)

    scripts = ScriptGroup(env, curious)
    first, second = scripts.learn(2)
    assert torch.equal(first, second)
    assert sorted(lengths) == [15, 15, 25, 25]  # what was looked at is learned all the same


def test_a_missing_step_is_an_error(env: Any) -> None:
    def forgetful(mine: Mine) -> None:
        for number, batch in enumerate(mine.loader):
            loss_of(mine, batch).backward()
            if number % 2:
                mine.optimizer.step()

    scripts = ScriptGroup(env, forgetful)
    scripts.offer_epoch(0)
    scripts.group.send(env.block(1, 1, 8))
    with pytest.raises(TrainingError, match=r"optimizer.step\(\) was due after 1.*=K"):
        raise scripts.errors["a"]
    assert scripts.group.sent_by("a", messages.UserLoopEnded)


def test_the_next_batch_is_predicted(env: Any) -> None:
    scripts = ScriptGroup(env, plain)
    loop = scripts.loops["b"]
    given, handed, foreseen = loop.next_batch, list[Any](), list[Any]()

    def noted() -> Any:
        indices = given()
        handed.append(indices)
        foreseen.append(loop.likely_next_batch(indices or ()))
        return indices

    loop.next_batch = noted  # type: ignore[method-assign]
    scripts.learn()
    assert len(handed) == 6
    assert foreseen[:4] == handed[1:5]


def test_a_loop_that_ends_within_an_epoch_takes_no_further_batch(env: Any) -> None:
    def brief(mine: Mine) -> None:
        for number, batch in enumerate(mine.loader, start=1):
            loss_of(mine, batch).backward()
            mine.optimizer.step()
            if number == 2:
                return

    scripts = ScriptGroup(env, brief)
    scripts.offer_epoch(0)
    scripts.group.send(env.block(1, 1, 40))
    for name in ("a", "b"):
        assert len(scripts.group.sent_by(name, messages.UserLoopEnded)) == 1
        assert scripts.group.sent_by(name, messages.RoundAborted)
    scripts.group.send(env.membership(2, "a", "b", at_once=True))
    assert {message.round for message in scripts.group.sent_by("a", messages.GroupFormed)[-1:]} == {
        2
    }
    assert scripts.mine["a"].num + scripts.mine["b"].num == 16


def test_the_next_epoch_begins_when_the_loop_begins_it(env: Any) -> None:
    passes: list[int] = []

    def counting(mine: Mine) -> None:
        for number in range(2):
            before = mine.num
            plain(mine)
            passes.append(mine.num - before)
            assert number < 2

    scripts = ScriptGroup(env, counting)
    scripts.learn(2)
    reports = [
        m
        for m in scripts.group.sent["a"]
        if isinstance(m, messages.UserEpochStarted | messages.UserLoopEnded)
    ]
    assert reports == [
        messages.UserEpochStarted(data_epoch=0),
        messages.UserEpochStarted(data_epoch=1),
        messages.UserLoopEnded(),
        messages.UserLoopEnded(),
    ]
    assert sorted(passes) == [15, 15, 25, 25]


def test_an_aborted_synchronisation_is_repeated_with_the_same_gradient(env: Any) -> None:
    scripts = ScriptGroup(env, plain)
    scripts.offer_epoch(0)
    scripts.group.without_results.add("a")  # it synchronises, and does not receive the result
    scripts.group.send(env.block(1, 1, 8))
    assert scripts.mine["a"].num == 5
    scripts.group.without_results.clear()
    scripts.group.abort("a")
    scripts.group.send(env.membership(2, "a", "b", at_once=True))
    first, second = scripts.group.vectors()
    assert torch.equal(first, second)
    assert (scripts.mine["a"].num, scripts.mine["b"].num) == (5, 3)  # computed once


def test_a_restored_state_is_loaded_into_the_user_s_own_model(env: Any) -> None:
    scripts = ScriptGroup(env, plain)
    model = scripts.mine["b"].model
    kept = [p.data_ptr() for p in model.parameters()]
    learner: ModelLearner = scripts.group.workers["b"].learner
    learner.load_vector(torch.zeros(learner.layout.size, dtype=torch.float64))
    scripts.group.send(env.membership(2, "a", "b"))
    first, second = scripts.group.vectors()
    assert torch.equal(first, second)
    assert [p.data_ptr() for p in model.parameters()] == kept
    assert bool(second.any())


@given(st.lists(st.integers(), min_size=1, max_size=30), st.integers(1, 8))
def test_micro_batches_are_even_and_have_every_sample(indices: list[int], num: int) -> None:
    parts = split_batch(indices, num)
    assert len(parts) == num
    assert max(map(len, parts)) - min(map(len, parts)) <= 1
    if len(indices) >= num:
        assert [i for part in parts for i in part] == indices
    else:
        assert all(part == indices for part in parts)


LOCAL_STEPS = {"strategy": "chain(Every(5), Reduce(), Outer(1.0))", "every": 5}
SUMMED_LOSSES: dict[str, Callable[[nn.Module, Tensor, Tensor], Tensor]] = {
    "sum": lambda model, x, y: F.cross_entropy(model(x), y, reduction="sum"),
    "by hand": lambda model, x, y: 0.5 * (model(x) - 1).square().sum(1).sum(),
    "by the loader's batch size": lambda model, x, y: model(x).square().sum() / 8,
    "by its own batch size": lambda model, x, y: model(x).square().sum() / len(x),
    "sum, mean and penalty": lambda model, x, y: (
        model(x).abs().sum()
        + F.cross_entropy(model(x), y)
        + 0.3 * sum(p.square().sum() for p in model.parameters())
    ),
}


def minimising(name: str) -> Script:
    def script(mine: Mine) -> None:
        for inputs, targets in mine.loader:
            (0.05 * SUMMED_LOSSES[name](mine.model, inputs.double(), targets)).backward()
            mine.optimizer.step()
            mine.optimizer.zero_grad()

    return script


@pytest.mark.slow
@pytest.mark.parametrize("name", SUMMED_LOSSES)
def test_a_summed_loss_gives_the_weights_of_one_machine(env: Any, name: str) -> None:
    wanted = alone(minimising(name), env.samples)
    for vector in ScriptGroup(env, minimising(name)).learn():
        torch.testing.assert_close(vector.double(), wanted, atol=1e-6, rtol=0)


def test_a_summed_loss_is_accumulated_as_on_one_machine(env: Any) -> None:
    wanted = alone(minimising("sum"), env.samples)
    for vector in ScriptGroup(env, minimising("sum"), accumulate=2).learn():
        torch.testing.assert_close(vector.double(), wanted, atol=1e-6, rtol=0)


def test_local_steps_on_a_summed_loss_are_as_long_as_those_on_a_whole_batch(env: Any) -> None:
    def scaled_mean(mine: Mine) -> None:
        for inputs, targets in mine.loader:
            (0.05 * 8 * F.cross_entropy(mine.model(inputs.double()), targets)).backward()
            mine.optimizer.step()
            mine.optimizer.zero_grad()

    found = ScriptGroup(env, minimising("sum")).learn(**LOCAL_STEPS)
    torch.testing.assert_close(found, ScriptGroup(env, scaled_mean).learn(**LOCAL_STEPS))


def read_without_grad(mine: Mine) -> list[Tensor]:
    with torch.no_grad():
        return [inputs for inputs, _ in mine.loader]


def read_with_grad(mine: Mine) -> list[Tensor]:
    return [inputs for inputs, _ in mine.loader]


def read_gradients(mine: Mine) -> list[Tensor]:
    seen = []
    for batch in mine.loader:
        mine.model.zero_grad()
        loss_of(mine, batch).backward()
        seen.append(batch[0])
    mine.model.zero_grad()
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [{}, LOCAL_STEPS], ids=["all-reduce", "local steps"])
@pytest.mark.parametrize("read", [read_without_grad, read_with_grad, read_gradients])
def test_an_iteration_without_steps_sees_all_samples_and_trains_nothing(
    env: Any, read: Callable[[Mine], list[Tensor]], strategy: dict[str, Any]
) -> None:
    readings: list[list[Tensor]] = []

    def two_epochs(mine: Mine, reads: bool = True) -> None:
        for _ in range(2):
            if reads:
                readings.append(read(mine))
                assert not mine.loader._loop.is_behind
            plain(mine)
            mine.scheduler.step()

    def learn(script: Script) -> list[Tensor]:
        scripts, num_rounds = ScriptGroup(env, script, scheduled=True), 1 if strategy else 5
        for epoch in range(2):
            scripts.offer_epoch(epoch)
            fields = {"spans": ((0, 40),), "data_epoch": epoch, "grid": 8, **strategy}
            scripts.group.send(env.block(1, num_rounds * epoch + 1, 40, **fields))
        scripts.offer_epoch(2)
        assert not scripts.errors
        assert [loop.num_epochs for loop in scripts.loops.values()] == [2, 2]
        return cast(list[Tensor], scripts.group.vectors())

    wanted = learn(lambda mine: two_epochs(mine, reads=False))
    torch.testing.assert_close(learn(two_epochs), wanted)
    assert len(readings) == 4
    for batches in readings:
        assert len(batches) == 5
        assert sorted(torch.cat(batches).tolist()) == sorted(env.samples.tensors[0].tolist())


def test_batches_that_a_loop_passes_over_at_its_start_are_not_trained(env: Any) -> None:
    def fast_forward(mine: Mine) -> None:
        for number, batch in enumerate(mine.loader):
            if number >= 2:
                loss_of(mine, batch).backward()
                mine.optimizer.step()
                mine.optimizer.zero_grad()

    wanted = alone(fast_forward, env.samples)
    for vector in ScriptGroup(env, fast_forward).learn():
        torch.testing.assert_close(vector.double(), wanted, atol=1e-6, rtol=0)


def test_a_loop_that_fetches_its_batches_without_grad_still_trains(env: Any) -> None:
    def fed(mine: Mine) -> None:
        for batch in torch.no_grad()(lambda: (yield from mine.loader))():
            mine.optimizer.zero_grad()
            loss_of(mine, batch).backward()
            mine.optimizer.step()

    wanted = alone(plain, env.samples)
    for vector in ScriptGroup(env, fed).learn():
        torch.testing.assert_close(vector.double(), wanted, atol=1e-6, rtol=0)


def test_scripts_see_the_global_weights_after_an_epoch_of_overlapped_rounds(env: Any) -> None:
    seen: list[Tensor] = []

    def looking(mine: Mine) -> None:
        plain(mine)
        seen.append(nn.utils.parameters_to_vector(mine.model.parameters()).detach())

    scripts = ScriptGroup(env, looking)
    first, second = scripts.learn(strategy=repr(parse("streaming-diloco(4, 2)")), every=2)
    assert not torch.equal(first, second)  # they go on from their own
    assert torch.equal(*seen)
    torch.testing.assert_close(seen[0], scripts.workers()[0].global_params().double())


def peek(mine: Mine) -> list[Tensor]:
    return [next(iter(mine.loader))[0]]


@pytest.mark.parametrize("read", [read_without_grad, read_with_grad, peek])
def test_reading_inside_an_epoch_does_not_lengthen_it(
    env: Any, read: Callable[[Mine], list[Tensor]]
) -> None:
    sizes: list[int] = []

    def evaluating(mine: Mine) -> None:
        for number, batch in enumerate(mine.loader):
            loss_of(mine, batch).backward()
            mine.optimizer.step()
            mine.optimizer.zero_grad()
            if number == 1:
                sizes.append(len(torch.cat(read(mine))))

    scripts = ScriptGroup(env, evaluating)
    vectors = scripts.learn()
    assert [loop.num_epochs for loop in scripts.loops.values()] == [1, 1]
    assert sizes == [8 if read is peek else 40] * 2
    torch.testing.assert_close(vectors[0].double(), alone(plain, env.samples), atol=1e-6, rtol=0)


def test_a_look_at_one_batch_does_not_disturb_the_schedule(env: Any) -> None:
    rates: list[float] = []

    def looking(mine: Mine) -> None:
        for epoch in range(2):
            plain(mine)
            if epoch == 0:
                peek(mine)
            mine.scheduler.step()
        rates.append(mine.optimizer.param_groups[0]["lr"])

    ScriptGroup(env, looking, scheduled=True).learn(2)
    assert rates == [0.1, 0.1]


def test_a_loop_may_start_a_new_iterator_for_every_step(env: Any) -> None:
    def restarting(mine: Mine) -> None:
        for _ in range(10):
            loss_of(mine, next(iter(mine.loader))).backward()
            mine.optimizer.step()
            mine.optimizer.zero_grad()

    wanted = ScriptGroup(env, lambda mine: (plain(mine), plain(mine))).learn(2)
    torch.testing.assert_close(ScriptGroup(env, restarting).learn(2), wanted)


@pytest.mark.parametrize("clears", [False, True])
def test_a_loop_that_waits_for_a_whole_batch_ends_the_run(env: Any, clears: bool) -> None:
    def demanding(mine: Mine) -> None:
        for _ in range(9):
            for batch in mine.loader:
                if len(batch[0]) >= 8:
                    loss_of(mine, batch).backward()
                    mine.optimizer.step()
                    if clears:
                        mine.optimizer.zero_grad()

    scripts = ScriptGroup(env, demanding)
    scripts.learn(6 if clears else 1)
    failure = scripts.group.sent_by("a", messages.RunFailed) if clears else scripts.errors["a"]
    assert "skips batches that are smaller than batch_size" in str(failure)
