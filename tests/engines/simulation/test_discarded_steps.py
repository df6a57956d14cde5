"""Steps that no timed round has committed leave no trace in schedules or in saved models."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.engines.simulation.faults import Fault
from coterie.rounds.agents.group import queued_steps
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.checkpoints.file_data import blocks_of
from coterie.tasks.supervised import Supervised
from coterie.training import local_state
from coterie.training.learner import LearnerSetup
from coterie.training.snapshot import Snapshot
from tests.support.simulate import simulate
from tests.support.simulated_jobs import accuracy
from tests.support.timed_rounds import NUM_TRAIN, counting, of_kind, timed_job, world

pytestmark = pytest.mark.slow

HALVING = partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.5)
EPOCH_RATES = {(0, 1.0), (1, 0.5), (2, 0.25)}


@pytest.fixture
def rates(monkeypatch):
    """Record the epoch and the learning rate of each local step."""
    take_step, found = queued_steps._take_step, set()

    def recording(member, queue):
        yield from take_step(member, queue)
        found.add((queue.taken[-1].data_epoch, member.learner.optimizer.param_groups[0]["lr"]))

    monkeypatch.setattr(queued_steps, "_take_step", recording)
    return found


@pytest.mark.parametrize("fault", [Fault("", 7.0, 0.4, "coordinator"), Fault("c", 7.0)])
def test_repeated_samples_get_the_learning_rate_of_their_epoch(rates, fault):
    given = timed_job(strategy="chain(Timed(500), Reduce(), Outer(1.0))")
    simulate(given, counting(scheduler=HALVING), world(), [fault])
    assert rates == EPOCH_RATES


def test_a_resumed_run_has_the_learning_rate_of_its_epoch(rates):
    setup = counting(scheduler=HALVING)
    first = simulate(timed_job(checkpoint_every_s=0.1), setup, world(latency_s=0.2))
    *_, saved = (each for each in first.checkpoints if each.meta["num_steps"] < 80)
    simulate(timed_job(), setup, world("ab"), (), ResumeState(saved.files, saved.meta))
    assert rates == EPOCH_RATES
    assert Snapshot.from_files(first.checkpoints[-1].files, "a").private["data_epoch"] == 3


class CountingSGD(torch.optim.SGD):
    """Keeps a part of its state in its parameter group, as Prodigy does."""

    def step(self, closure):
        self.param_groups[0]["k"] += 1
        return super().step(closure)


@pytest.mark.parametrize("every", ["step", "epoch"])
def test_a_schedule_rewinds_only_what_it_has_set(every):
    def optimizer(parameters):
        return CountingSGD([{"params": parameters, "k": 0}])

    result = simulate(
        timed_job(), LearnerSetup(counting().task, optimizer, HALVING, every), world()
    )
    num_steps = sum(e["num_steps"] for e in of_kind(result, "work") if e["member"] == "a")
    assert result.workers["a"].learner.optimizer.param_groups[0]["k"] == num_steps


class LargeCounter(nn.Linear):
    """Scales its outputs by the number of its training steps."""

    def __init__(self):
        super().__init__(4, 4)
        self.create()

    def create(self):
        self.register_buffer("seen", torch.zeros(300_000, dtype=torch.int32))

    def count(self):
        self.seen.data[0] += self.training
        return float(self.seen[0])

    def forward(self, inputs):
        return super().forward(inputs) * (1 + self.count() / 50)


class FrozenCounter(LargeCounter):
    def create(self):
        self.seen = nn.Parameter(torch.zeros(1), requires_grad=False)


class ExtraCounter(LargeCounter):
    def create(self):
        self.seen = torch.zeros(1)

    def get_extra_state(self):
        return self.seen

    def set_extra_state(self, state):
        self.seen = state


class ResizedCounter(LargeCounter):
    """Sizes its buffer in the first pass, as the observers of quantisation do."""

    def create(self):
        self.register_buffer("seen", torch.zeros(0))

    def count(self):
        if not len(self.seen):
            self.seen = torch.zeros(1)
        return super().count()


class GrowingBank(LargeCounter):
    """Appends a value to its buffer in each step."""

    def create(self):
        self.register_buffer("seen", torch.zeros(0))

    def count(self):
        self.seen = torch.zeros(len(self.seen) + self.training)
        return len(self.seen)

    def _load_from_state_dict(self, state, *args):
        self.seen = state["seen"].clone()
        super()._load_from_state_dict(state, *args)


class MovingMask(LargeCounter):
    """Changes its buffer without changing that buffer's norm."""

    def create(self):
        self.register_buffer("seen", torch.eye(500)[0].clone())

    def count(self):
        self.seen = self.seen.roll(int(self.training))
        return float(self.seen.argmax())


@pytest.mark.parametrize(
    ("kind", "is_copied"),
    [
        *((each, True) for each in (LargeCounter, *LargeCounter.__subclasses__())),
        (LargeCounter, False),
    ],
)
def test_the_delivered_model_has_the_state_that_was_evaluated(monkeypatch, kind, is_copied):
    if not is_copied:
        monkeypatch.setattr(local_state, "MAX_COPIED_BYTES", 0)
    inputs = torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(0))
    pairs = TensorDataset(inputs, inputs.argmax(1))
    task = Supervised("counts", kind, pairs, pairs, metrics={"accuracy": accuracy})
    given = timed_job(until={"accuracy": 0.5, "epochs": 30})
    result = simulate(given, LearnerSetup(task, partial(torch.optim.SGD, lr=0.2)), world())
    model = kind().eval()
    model(inputs)
    files = {name: b"".join(blocks_of(data)) for name, data in result.checkpoints[-1].files.items()}
    model.load_state_dict(Snapshot.from_files(files, "a").weights)
    loss = nn.functional.cross_entropy(model(inputs), inputs.argmax(1))
    assert result.summary["metrics"]["test_loss"] == pytest.approx(loss.item(), rel=1e-5)
    if kind is not MovingMask:  # The agents average that one.
        evaluator = of_kind(result, "scores")[-1]["member"]
        work = [event for event in of_kind(result, "work") if event["member"] == evaluator]
        assert model.count() == sum(event["num_steps"] for event in work)
