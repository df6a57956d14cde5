"""All ranks learn the same outcome of a meeting."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist

from coterie.scripts.ranks.restore.peers import meet


def test_all_ranks_get_the_plan_of_rank_0():
    store = dist.HashStore()
    with ThreadPoolExecutor(3) as pool:
        plans = pool.map(lambda plan: meet(store, "a", 2, plan, 60), [None, [7], None])
    assert [*plans] == [[7]] * 3


@pytest.mark.parametrize("plans", [([7], None), (None, [7])])
def test_a_late_rank_learns_that_the_meeting_was_cancelled(plans):
    store = dist.HashStore()
    assert [meet(store, "a", 1, plan, 0) for plan in plans] == [None, None]
