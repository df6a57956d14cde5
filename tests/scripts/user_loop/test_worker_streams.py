"""A stream keeps the batches that the workers of its loader form."""

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from coterie.scripts.adapters.script_batches import ScriptBatches
from coterie.scripts.user_loop.batches.batch_order import BatchOrder
from coterie.scripts.user_loop.batches.prefetch import fetch_batch
from coterie.scripts.user_loop.wrappers import PreparedObjects

pytestmark = [
    pytest.mark.processes,
    pytest.mark.filterwarnings("ignore:This DataLoader"),
    pytest.mark.slow,
]


class Files(IterableDataset):
    def __iter__(self):
        number = get_worker_info().id
        return iter(100 * number + torch.randperm(5 + 6 * number))


def make_loader(drop_last):
    generator = torch.Generator().manual_seed(3)
    return DataLoader(Files(), 4, num_workers=2, drop_last=drop_last, generator=generator)


def of_framework(loader):
    batches = ScriptBatches(loader)
    for epoch in range(2):
        batches.begin_epoch(epoch)
        yield from map(batches.fetch, batches.take(99))


def of_prepared(loader):
    samples = PreparedObjects(None, None, loader).samples
    order = BatchOrder(loader, samples)
    for epoch in range(2):
        for number in range(order.num_batches):
            yield fetch_batch(loader, order.batch(epoch, number), samples)


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("read", [of_framework, of_prepared])
def test_two_epochs_equal_those_of_the_loader(read, drop_last):
    plain = make_loader(drop_last)
    expected = [batch.tolist() for _ in range(2) for batch in plain]
    assert [batch.tolist() for batch in read(make_loader(drop_last))] == expected
