"""The job of `coterie demo`, in which three unequal agents train and one of them is killed."""

from __future__ import annotations

from coterie.config.job import Agents, CallableRef, Drill, Job, TaskSpec

LEARNING_RATE = 0.002
WIDTH = 64
BATCH = 512
SPEEDS = (4.0, 3.0, 2.0)
MINUTES = 0.9
KILLED_AGENT = "agent-1"
KILLED_AT_FRACTION = 0.3  # of the run
CHECKPOINT_EVERY_S = 15.0
SCORE_EVERY = 10  # The epochs are short.


def job(run_name: str) -> Job:
    """Build the job of `coterie demo`.

    >>> job("demo-1").agents.speeds
    [4.0, 3.0, 2.0]
    """
    return Job(
        name=run_name,
        task=TaskSpec(
            model=CallableRef(call="coterie.tasks.digits:model", kwargs={"width": WIDTH}),
            train=CallableRef(call="coterie.tasks.digits:train_set"),
            test=CallableRef(call="coterie.tasks.digits:test_set"),
            loss=CallableRef(call="torch.nn.functional:cross_entropy"),
            metrics={"accuracy": CallableRef(call="coterie.tasks.digits:accuracy")},
        ),
        optimizer=CallableRef(call="torch.optim:AdamW", kwargs={"lr": LEARNING_RATE}),
        batch=BATCH,
        until={"minutes": MINUTES},
        agents=Agents(local=len(SPEEDS), speeds=list(SPEEDS)),
        checkpoint_every_s=CHECKPOINT_EVERY_S,
        score_every=SCORE_EVERY,
        drill=Drill(kill=KILLED_AGENT, at=KILLED_AT_FRACTION),
    )
