"""The agents of a group tell their input pipelines which batches come next."""

import pytest
from torch import nn

from coterie.tasks.inputs import pipeline
from coterie.tasks.supervised import Supervised
from tests.support.simulate import simulate
from tests.support.simulated_jobs import INPUTS, TARGETS, accuracy, job, setup, world


class Rows:
    reads_in_threads = True

    def __len__(self):
        return 8 * len(INPUTS)

    def __getitem__(self, index):
        return INPUTS[index % len(INPUTS)], TARGETS[index % len(INPUTS)]


@pytest.mark.parametrize(
    "strategy", ["all-reduce", "local-sgd(4)", "chain(Timed(8), Reduce(), Outer(1.0))"]
)
def test_agents_train_on_the_batches_that_they_have_read_ahead(strategy, monkeypatch):
    monkeypatch.setenv("COTERIE_INPUT_WORKERS", "1")
    ahead, used = set(), set()
    advance = pipeline._Reader._advance

    def watched(reader, workers, indices, following):
        used.update({tuple(indices)} & reader._pending.keys())
        pending = advance(reader, workers, indices, following)
        ahead.update(reader._wanted)
        return pending

    monkeypatch.setattr(pipeline._Reader, "_advance", watched)
    test = [*zip(INPUTS, TARGETS, strict=True)]
    task = Supervised("t", lambda: nn.Linear(4, 3), Rows(), test, metrics={"accuracy": accuracy})
    given = job(strategy=strategy, batch=20, until={"epochs": 1}, agents={"use_all": True})
    simulate(given, setup(task=task), world("ab"))
    # The first batch of a block is not known earlier, since a simulation has no inbox.
    assert sum(map(len, used)) > len(Rows()) / 2
    assert len(used) > 0.7 * len(ahead)
