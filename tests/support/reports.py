"""Reports of rounds for the coordinator of a harness."""

from __future__ import annotations

from coterie.cluster.transport.control import messages

ENDLESS = {"epochs": 1e4}


def feed(h, name, step_s, meeting_s=0.0, batch=8, num_steps=1, **options):
    h.send(
        name,
        messages.RoundReport(
            group_version=1,
            first_round=10_000,
            last_round=10_000,
            cohort=("a", "b", "c"),
            num_samples=num_steps * batch,
            num_steps=num_steps,
            loss=1.0,
            compute_s=num_steps * step_s,
            exchange_s=meeting_s,
            **options,
        ),
    )
