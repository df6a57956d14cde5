"""Work moves to a faster agent only if that gains more than sending it the state takes."""

from __future__ import annotations

import pytest

from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.coordinator import state_cost
from tests.engines.conftest import LIMIT_S, job, setup, world


@pytest.mark.parametrize(("state_bytes", "last_member"), [(1e3, "b"), (1e11, "a")])
def test_a_slowed_agent_is_replaced_where_that_pays(
    state_bytes: float, last_member: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_cost, "LARGE_STATE_BYTES", 0)
    monkeypatch.setattr(state_cost, "trained_bytes", lambda run: state_bytes)
    slowed = Fault("a", 6.0, kind="slow", factor=3.0)
    run = Simulation(job("auto", 10.0), setup(), world("ab", latency_s=0.2), [slowed])
    assert run.run(LIMIT_S).checkpoints[-1].meta["members"] == [last_member]
