"""Means of tables, weighted by visits."""

from __future__ import annotations

import torch

from coterie.knowledge.table_fusion import fuse_by_visits


def test_common_visits_do_not_count_and_trust_does():
    values, visits = torch.tensor([[0.0], [3.0], [6.0]]), torch.tensor([[0.0], [100.0], [100.0]])
    for common in (0, 1000):
        fused, _ = fuse_by_visits(values, visits + common, torch.tensor([1.0, 1.0, 0.5]))
        assert round(fused.item(), 3) == 4


def test_a_late_update_changes_nothing():
    fused = fuse_by_visits(
        torch.tensor([[2.0], [9.0]]), torch.tensor([[8.0], [7.0]]), torch.ones(2)
    )
    assert [each.item() for each in fused] == [2, 8]
