"""A script started by Python: nothing stands between it and PyTorch."""

from __future__ import annotations

import inspect
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader, TensorDataset

import coterie
from coterie.errors import CheckpointError, JobError
from coterie.scripts.user_loop import api
from coterie.scripts.user_loop.steps.gradient_accumulation import AccumulatingLoader
from coterie.scripts.user_loop.steps.micro_batches import MicroBatchWeights

PAIRS = TensorDataset(torch.eye(4), torch.arange(4))


@pytest.fixture(autouse=True)
def _on_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api, "best_device", lambda: "cpu")


def things() -> tuple[Any, ...]:
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.9)
    return model, optimizer, DataLoader(PAIRS, batch_size=2), StepLR(optimizer, 1, 0.5)


def test_alone_each_thing_comes_back_itself_so_that_it_costs_nothing() -> None:
    given = things()
    prepared = coterie.join().prepare(*given)
    assert all(back is thing for back, thing in zip(prepared, given, strict=True))


def test_alone_no_step_calls_anything_of_ours(monkeypatch: pytest.MonkeyPatch) -> None:
    # Scripts of earlier tests may have left their wrappers in this process.
    owners = {"backward": torch.Tensor, "__iter__": DataLoader, "is_initialized": torch.distributed}
    for name, owner in owners.items():
        monkeypatch.setattr(owner, name, inspect.unwrap(getattr(owner, name)))
    me = coterie.join()
    model, optimizer, loader, scheduler = me.prepare(*things())
    ours, called = str(Path(coterie.__file__).parent), set()

    def note(frame: Any, event: str, _: Any) -> None:
        if event == "call":
            called.add(frame.f_code.co_filename)

    sys.setprofile(note)
    try:
        for x, y in loader:
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()
    finally:
        sys.setprofile(None)
    assert any("torch" in file for file in called)
    called.discard(
        f"{ours}/machine/dependencies/torch_internals.py"
    )  # earlier tests may defer the compiler
    assert not [file for file in called if file.startswith(ours)]


def test_alone_the_only_agent_prints(capsys: pytest.CaptureFixture[str]) -> None:
    me = coterie.join()
    assert (me.is_first, me.should_stop, me.device) == (True, False, "cpu")
    me.report_loss(0.5)
    me.print("loss", 0.5)
    assert capsys.readouterr().out == "loss 0.5\n"
    assert list(me.epochs(3)) == [0, 1, 2]


def test_alone_gradients_are_clipped_before_every_step_from_then_on() -> None:
    me = coterie.join()
    model, optimizer, *_ = me.prepare(*things())
    me.clip_grad_norm_(0.25)
    me.clip_grad_norm_(0.5)
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.ones(1, 4)).sum().backward()
        optimizer.step()
        norms = [float(p.grad.norm()) for p in model.parameters() if p.grad is not None]
        assert sum(norm**2 for norm in norms) ** 0.5 == pytest.approx(0.5, rel=1e-5)


def test_print_takes_what_python_s_own_takes(capsys: pytest.CaptureFixture[str]) -> None:
    me = coterie.join()
    me.print("loss", 0.5, sep="=", end=";", flush=True)
    assert capsys.readouterr().out == "loss=0.5;"


def test_clipping_is_asked_for_as_other_tools_do() -> None:
    me = coterie.join()
    with pytest.raises(JobError, match=r"Call me.prepare before"):
        me.clip_grad_norm_(0.5)
    model, optimizer, *_ = me.prepare(*things())
    me.clip_grad_norm_(model.parameters(), max_norm=0.5)
    model(torch.ones(1, 4)).sum().backward()
    optimizer.step()
    norms = torch.stack([p.grad.norm() for p in model.parameters()])
    assert float(norms.norm()) == pytest.approx(0.5, rel=1e-5)
    for wrong in ((), (model.parameters(),), ([model.bias], 0.5)):
        with pytest.raises(JobError, match=r"me.clip_grad_norm_ takes \(max_norm\) or"):
            me.clip_grad_norm_(*wrong)


def stepping(is_eager: bool, forgets_first: bool = False, **given: Any) -> list[float]:
    """What a loop over six batches learns that steps on each, or on every other."""
    torch.manual_seed(0)
    model = nn.Linear(4, 4)
    sgd = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.9)
    loader: Any = DataLoader(TensorDataset(torch.eye(4).repeat(3, 1)), batch_size=2)
    model, optimizer, loader, scheduler = coterie.join().prepare(
        model, sgd, loader, StepLR(sgd, 1, 0.5), **given
    )
    for _ in range(2):
        for number, (x,) in enumerate(loader, start=1):
            if forgets_first:
                optimizer.zero_grad()
            (model(x).square().mean() / 2).backward()
            if is_eager or number % 2 == 0:
                optimizer.step()
                scheduler.step()
                if not forgets_first:
                    optimizer.zero_grad()
    return [*model.weight.flatten().tolist(), *scheduler.get_last_lr()]


def test_alone_too_a_loop_may_step_on_each_of_several_batches_to_a_step() -> None:
    wanted = stepping(is_eager=False)
    assert stepping(is_eager=True, accumulate=2) == wanted
    assert stepping(is_eager=True, forgets_first=True, accumulate=2) == wanted
    assert stepping(is_eager=False, accumulate=2) == wanted
    assert stepping(is_eager=True) != wanted


def test_alone_a_step_is_due_at_the_end_of_an_epoch() -> None:
    loader = AccumulatingLoader(DataLoader([1, 2, 3]), 2, nn.Identity(), MicroBatchWeights(list, 2))
    due = []
    for _ in loader:
        with loader.backward(torch.zeros(())):
            due.append(loader.is_due)
        loader.is_gradient_used = loader.is_due
    assert due == [False, True, True]


@pytest.mark.parametrize("max_norm", [1e9, 0.01])
def test_alone_the_last_step_of_an_epoch_is_a_mean_too(max_norm: float) -> None:
    x = torch.randn(11, 4, generator=torch.Generator().manual_seed(0))
    learned = []
    for batch_size, accumulate in (4, 1), (2, 2):  # the last step has three samples, or 2 and 1
        model = nn.Linear(4, 1, bias=False)
        nn.init.ones_(model.weight)
        sgd, data = torch.optim.SGD(model.parameters(), lr=0.1), TensorDataset(x)
        _, optimizer, loader = coterie.join().prepare(
            model, sgd, DataLoader(data, batch_size), accumulate=accumulate
        )
        for (batch,) in loader:
            (model(batch).square().mean() / accumulate).backward()
            nn.utils.clip_grad_norm_(model.parameters(), max_norm)
            optimizer.step()
            optimizer.zero_grad()
        learned.append(model.weight.detach())
    assert torch.allclose(*learned, atol=1e-6)


def test_a_saved_state_is_loaded(tmp_path: Path) -> None:
    me, path = coterie.join(), tmp_path / "deep" / "state"
    model, optimizer, _, scheduler = me.prepare(*things())
    model(torch.ones(1, 4)).sum().backward()
    optimizer.step()
    scheduler.step()
    me.save(path, epoch=3)
    other = coterie.join()
    new, stepper, _, schedule = other.prepare(*things())
    assert other.load(path) == {"epoch": 3}
    assert all(torch.equal(a, b) for a, b in zip(new.parameters(), model.parameters(), strict=True))
    assert str(stepper.state_dict()) == str(optimizer.state_dict())
    assert schedule.get_last_lr() == [0.5]
    assert [p.name for p in path.parent.iterdir()] == ["state"]


def test_a_file_of_another_model_and_wrong_use_are_refused(tmp_path: Path) -> None:
    me = coterie.join()
    with pytest.raises(JobError, match=r"Call me.prepare before"):
        me.save(tmp_path / "state")
    with pytest.raises(JobError, match="must be an integer of at least 1"):
        me.prepare(*things(), accumulate=0)
    me.prepare(*things())
    with pytest.raises(JobError, match=r"calls me.prepare more than once"):
        me.prepare(*things())
    (tmp_path / "state").write_bytes(b"no state")
    with pytest.raises(CheckpointError):
        me.load(tmp_path / "state")
    with pytest.raises(CheckpointError, match=r"Pass a file that me.save wrote for this model"):
        me.load(tmp_path / "none")


def test_alone_an_accumulating_loader_uses_a_new_collate_function() -> None:
    _, _, loader, _ = coterie.join().prepare(*things(), accumulate=2)
    loader.collate_fn = len
    assert list(loader) == [2, 2]
