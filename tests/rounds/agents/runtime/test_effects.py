"""Effects are values that an executor may compare, log and repeat."""

from __future__ import annotations

import dataclasses
from typing import get_args

import pytest

from coterie.cluster.transport.control.messages import Heartbeat
from coterie.rounds.agents.runtime import effects

EFFECTS = [*effects.WorkerEffect.__subclasses__(), *get_args(effects.CollectiveOp)]


@pytest.mark.parametrize("kind", EFFECTS, ids=lambda kind: kind.__name__)
def test_every_effect_is_frozen(kind: type) -> None:
    assert dataclasses.is_dataclass(kind)
    assert kind.__dataclass_params__.frozen  # type: ignore[attr-defined]


def test_a_generator_of_effects_runs_on_answers() -> None:
    def run_loop() -> effects.EffectGenerator[float]:
        began_s = yield effects.Now()
        yield effects.SendMessage(Heartbeat())
        return float((yield effects.Now()) - began_s)

    running = run_loop()
    assert next(running) == effects.Now()
    assert running.send(3.0) == effects.SendMessage(Heartbeat())
    assert running.send(None) == effects.Now()
    with pytest.raises(StopIteration) as end:
        running.send(5.0)
    assert end.value.value == 2.0
