"""Datasets that differ in one label, for tests of the summaries that machines compare."""

from coterie.runs.contents import differing_parts
from coterie.tasks.datasets.contents.summary import summarize_datasets

NUM = 3000
CHANGED = 37  # No sample that is read has this index.


class Holder:
    def __init__(self, read=lambda self, index: 0, num=NUM, **attributes):
        vars(self).update(attributes, read=read, num=num)

    def __len__(self):
        return self.num

    def __getitem__(self, index):
        return self.read(self, index)


def labels(is_changed=False):
    return [int(n % 3 == 0) ^ (is_changed and n == CHANGED) for n in range(NUM)]


def differences(one, other):
    return differing_parts(*(summarize_datasets({"dataset": make()}) for make in (one, other)))
