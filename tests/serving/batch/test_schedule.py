"""The schedule of a batch job, with replicas that compute in virtual time."""

import random
from collections import Counter

import pytest

from coterie.serving.batch.schedule import CHUNK_S, Load, Schedule

TICK_S = 0.1


def simulate(num_rows, speeds, refuses=lambda name, row: False, fatal=-1, fault=lambda: None):
    """Return the finished rows, the bad rows and the duration. A lost replica returns at once."""
    schedule, done, bad = Schedule([(0, num_rows)]), [], {}
    spent_s, now_s = Counter(), 0.0
    while not schedule.is_done:
        now_s += TICK_S
        assert now_s < 2000
        for name in speeds:
            schedule.loads.setdefault(name, Load(4, 2))
        for call in schedule.assign():
            spent_s[call] = 0
        for name, load in [*schedule.loads.items()]:
            for chunk in [*load.chunks][:1]:
                rows = range(chunk.start, chunk.stop)
                spent_s[name, chunk] += TICK_S
                if fatal in rows:
                    bad |= schedule.lose(name, has_crashed=True)
                elif spent_s[name, chunk] * speeds[name] >= len(rows):
                    errors = {row: "bad" for row in rows if refuses(name, row)}
                    done += [row for row in rows if row not in errors]
                    schedule.finish(name, chunk, errors, len(rows) / speeds[name], len(rows))
        bad |= schedule.bad_rows()
        if lost := fault():
            bad |= schedule.lose(*lost)
    return sorted(done), sorted(bad), now_s


def test_rows_are_shared_by_speed():
    done, _, duration_s = simulate(7000, {"a": 40, "b": 20, "c": 10})
    assert done == [*range(7000)]
    assert duration_s < 100 / 0.93


def test_a_stalled_replica_does_not_delay_the_end():
    assert simulate(400, {"a": 40, "stalled": 0})[2] < 10 + CHUNK_S


@pytest.mark.parametrize("seed", range(20))
def test_every_row_ends_once_whichever_replicas_are_lost(seed):
    draw = random.Random(seed)
    wrong = draw.sample(range(1000), 5)
    done, bad, _ = simulate(
        1000,
        {"a": 40, "b": 20, "c": 10},
        lambda name, row: row in wrong,
        fault=lambda: draw.random() < 0.05 and (draw.choice("abc"), draw.random() < 0.5),
    )
    assert (sorted(done + bad), bad) == ([*range(1000)], sorted(wrong))


def test_a_broken_replica_makes_no_row_bad():
    done, bad, _ = simulate(300, {"a": 10, "broken": 1000}, lambda name, row: name == "broken")
    assert (done, bad) == ([*range(300)], [])


@pytest.mark.parametrize("speeds", [{"a": 40}, {"a": 40, "b": 10}])
@pytest.mark.parametrize("row", [0, 150, 299])
def test_only_the_row_that_crashes_replicas_is_given_up(speeds, row):
    done, bad, _ = simulate(300, speeds, fatal=row)
    assert (len(done), bad) == (299, [row])
