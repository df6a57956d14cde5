"""Stragglers and lost agents."""

import pytest

from coterie.monitor.dashboard.view import ABSENT, agents, sections
from tests.support.dashboard import digest_of, event, unequal_run, work


def test_a_straggler_is_named_until_it_keeps_pace():
    fast, slow = agents(digest_of(*unequal_run())).values()
    assert (fast["is_straggler"], slow["is_straggler"]) == (False, True)
    figures = [fast[name] for name in ("per_s", "share", "ideal_share")]
    assert figures == pytest.approx([32, 0.5, 0.75])
    even = [work(name, time_s, 0.9) for time_s in range(16, 22) for name in ("fast", "slow")]
    assert not agents(digest_of(*unequal_run(), *even))["slow"]["is_straggler"]


def test_an_agent_is_absent_from_its_silence_to_its_return():
    states = {16.5: "suspected", 17.5: "lost", 18.5: "joined", 20.5: "ready"}
    changes = [event("agent", at_s, member="slow", state=state) for at_s, state in states.items()]
    shown = sections(digest_of(*unequal_run(), *changes))
    slow = shown["agents"][1]
    assert slow["history"][10:] == [60, ABSENT, ABSENT, ABSENT, None, None]
    assert (slow["num_lost"], slow["per_s"], slow["state"]) == (1, None, "ready")
    assert [(m.step, m.elapsed_s) for m in shown["marks"]["failure"]] == [(10, 11.5), (10, 12.5)]
