"""A Trainer's log entries survive the loss of the coordinator that combines their figures."""

from types import SimpleNamespace

from coterie.cluster.transport.control.step_losses import StepLosses
from coterie.scripts.adapters.trainer_logs import TrainerLogs


class Agent:
    """An agent that trains one half of each step, and logs after it."""

    def __init__(self, run, half):
        self.lines = []
        me = SimpleNamespace(is_timed=False, member=SimpleNamespace(membership=run))
        me.record_parts = lambda parts: [run.losses.add(part) for part in parts]
        me.recorded_totals = lambda _, ranges: [run.losses.totals(range(*r)) for r in ranges]
        self.steps = SimpleNamespace(
            number=0,
            share=SimpleNamespace(start=half, stop=half + 1, total=2, fraction=0.5),
            gradient=SimpleNamespace(loss=1.0 + half, weight=None),
            is_between_barriers=True,
            collect=lambda *_: None,
        )
        state = SimpleNamespace(global_step=0, epoch=0.0)
        trainer = SimpleNamespace(state=state, store_flos=lambda: None)
        self.logs = TrainerLogs(me, self.steps, trainer, self.lines.append)

    def step(self):
        self.logs.record()
        self.steps.number += 1
        self.logs.close([{}, [], {}])


def test_a_new_coordinator_gets_the_steps_that_only_some_agents_have_logged():
    run = SimpleNamespace(version=1, losses=StepLosses())
    late, early = Agent(run, 0), Agent(run, 1)
    late.step()
    early.step()
    early.logs.after_step(needs_counters=False)
    assert (late.lines, early.lines) == ([], [{"loss": 1.5}])
    run.version, run.losses = 2, StepLosses()
    early.step()
    late.steps.is_between_barriers = False
    late.step()
    late.logs.finish()
    assert late.lines == [{"loss": 1.5}] * 2
