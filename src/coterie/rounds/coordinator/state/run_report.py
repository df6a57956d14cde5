"""Describes a run in events: its progress, decisions, committed samples and results."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, fields
from typing import Any

from coterie.planner.cost.goodput import solo_samples_per_s
from coterie.rounds.coordinator.state.planning import PlanningState
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events
from coterie.world import Decision, Device, EfficiencyEstimate, Layer, Link, Option, World


def progress_report(run: Run) -> events.Progress:
    """Return the next `progress` event."""
    done = run.done()
    queues = run.progress.queues
    done["steps"] += queues.num_trained // run.job.batch  # The screen moves within a timed round.
    done["epochs"] += queues.num_trained / max(1, run.progress.ledger.num_train)
    epochs = done["epochs"]
    if (counted := run.progress.script_steps) and counted.per_epoch:  # It may shorten its epochs.
        epochs = (counted.first + done["steps"]) / counted.per_epoch
    throughput = run.measurements.throughput
    in_group = set(run.membership.group.members)
    members = [name for name in run.membership.members if name in in_group]
    equal_per_s = throughput.by_arm["equal"].samples_per_s or run.planning.equal_shares_per_s
    return events.Progress(
        round=run.progress.ledger.committed,
        steps=int(done["steps"]),
        data_epoch=run.progress.ledger.num_epochs,
        epochs=epochs,
        loss=run.progress.recent_loss.report(),
        learning_rate=run.progress.learning_rate,
        per_s=0.0 if run.planning.waiting_reason else throughput.recent_samples_per_s(),
        arm=throughput.arm,
        ideal_per_s=_ideal_per_s(run, members),
        equal_per_s=equal_per_s,
        vs_equal=_measured_vs_equal(run),
        predicted_vs_equal=_predicted_vs_equal(run.planning),
        elapsed_s=run.elapsed_s,
        trained_s=run.trained_field(run.elapsed_s),
        can_resume=run.has_begun if run.job.script else events.OPTIONAL,
        at_work_s=dict(run.membership.at_work_s),
        eta_s=run.limits.time_left_s(run.now_s, done),
        fraction=run.limits.shown_fraction(done),
        metrics=run.results.scores.metrics if run.results.scores else {},
    )


def _ideal_per_s(run: Run, names: Iterable[str]) -> float | None:
    """Return the samples per second that the agents would train without any communication.

    The result is None for a user's script, because its loop is never timed on one agent alone.
    """
    return None if run.job.script else sum(_solo_per_s(run, name) for name in names)


def _solo_per_s(run: Run, name: str) -> float:
    """Estimate the samples per second that an agent would reach if it trained alone."""
    member = run.membership.members.get(name)
    device = member.device if member else None
    planned = (each for d in run.planning.decisions[-1:] for each in d.world.devices)
    device = device or next((each for each in planned if each.name == name), None)
    if device is None or "solo" in run.job.baselines:
        return run.measurements.solo_per_s(name)
    return solo_samples_per_s(device, run.job.batch)


def _measured_vs_equal(run: Run) -> float | None:
    """Return the measured speed of the plan divided by that with equal shares.

    The baseline runs no evaluations, so their time is left out.
    """
    by_arm = run.measurements.throughput.by_arm
    ours = by_arm["ours"].training_samples_per_s
    equal = by_arm["equal"].training_samples_per_s
    return ours / equal if ours and equal else None


def _predicted_vs_equal(planning: PlanningState) -> float | None:
    """Predict the speed-up of the plan over giving every agent the same batch size.

    Both speeds are predictions, so an error that they have in common cancels.
    """
    plan = planning.plan
    equal_per_s = planning.equal_shares_per_s
    if plan is None or not equal_per_s or len(plan.shares) < 2:
        return None
    return plan.throughput_per_s / equal_per_s


def summary(run: Run) -> events.Summary:
    """Return the results of the run."""
    ours = run.measurements.throughput.by_arm["ours"].samples_per_s
    solo = _ideal_per_s(run, run.measurements.solo_throughput)
    metrics = run.results.scores.metrics if run.results.scores else {}
    decision = _all_agents_decision(run.planning, run.num_agents)
    pauses = [seconds for pause in run.progress.recovery_pauses for seconds in pause.values()]
    ledger = run.progress.ledger
    # The ledger of a resumed run is empty until an agent has built the task.
    saved = run.resume.meta if run.resume and not ledger.num_train else {}
    return events.Summary(
        accuracy=metrics.get("accuracy"),
        metrics=metrics,
        agents=run.num_agents,
        shares=dict(decision.chosen.shares) if decision else {},
        ideal_fraction=ours / solo if ours and solo else None,
        vs_equal=_measured_vs_equal(run),
        # A machine that is powered off closes no connection, so it may only be suspected yet.
        kills_survived=run.membership.num_lost + len(run.membership.suspects),
        suspected=run.membership.num_suspected,
        rejoined=run.membership.num_rejoined,
        pause_s=max(pauses, default=None),
        strategy=decision.chosen.strategy if decision else None,
        reasons=list(decision.reasons) if decision else [],
        seconds=run.now_s - run.started_s + run.elapsed_before_s,
        steps=saved.get("num_steps", ledger.num_steps),
        epochs=saved.get("num_epochs", ledger.num_epochs),
    )


def _all_agents_decision(planning: PlanningState, num_agents: int) -> Decision | None:
    """Return the last decision that could choose among all agents, or else the first one."""
    full = [d for d in planning.decisions if len(d.world.devices) >= num_agents]
    return next(iter([*full[-1:], *planning.decisions]), None)


def decision_from_event(event: Mapping[str, Any]) -> Decision:
    """Rebuild a decision from its event.

    >>> from coterie.world import Device
    >>> world = World((Device("a", 0.1, 0.01, 8),), (), 8, 100)
    >>> option = Option("chain(Reduce())", {"a": 8}, 0.2, 0.0, 8.0, 1.0, 1.0)
    >>> decision = Decision(1, "first plan", world, option, (), ("alone",))
    >>> decision_from_event(json.loads(json.dumps(decision_to_event(decision)))) == decision
    True
    """
    option_fields = {field.name for field in fields(Option)}

    def option(stored: Mapping[str, Any]) -> Option:
        known = {name: value for name, value in stored.items() if name in option_fields}
        return Option(**known)

    return Decision(
        number=event["number"],
        cause=event["cause"],
        world=world_from_event(event["world"]),
        chosen=option(event["chosen"]),
        rejected=tuple(map(option, event["rejected"])),
        reasons=tuple(event["reasons"]),
    )


def world_from_event(stored: Mapping[str, Any]) -> World:
    """Rebuild the planner's estimates from the `world` of a `decision` event."""
    parts = {
        "devices": tuple(Device(**device) for device in stored["devices"]),
        "links": tuple(Link(**link) for link in stored["links"]),
        "chain": tuple(Layer(**layer) for layer in stored["chain"]),
        "learned": tuple(EfficiencyEstimate(**estimate) for estimate in stored["learned"]),
        "time_factors": tuple((kind, factor) for kind, factor in stored["time_factors"]),
        "cut_off": tuple((a, b) for a, b in stored["cut_off"]),
    }
    return World(**{**stored, **parts})


def decision_to_event(decision: Decision) -> dict[str, Any]:
    """Return the fields of a `decision` event: its inputs, options and reasons."""

    def option(o: Option) -> dict[str, Any]:
        rates = {"throughput_per_s": o.throughput_per_s, "goodput_per_s": o.goodput_per_s}
        return {**asdict(o), "shares": dict(o.shares), **rates}

    return {
        "number": decision.number,
        "cause": decision.cause,
        "chosen": option(decision.chosen),
        "rejected": [option(o) for o in decision.rejected],
        "reasons": list(decision.reasons),
        "world": json.loads(json.dumps(asdict(decision.world))),
    }


def log_final(run: Run) -> None:
    """Log the rounds that have become final, with each agent's samples, and complete epochs."""
    final, finished = run.progress.ledger.take_unlogged()
    for number, done in final:
        leases = {m: lease.spans for m, lease in done.leases.items() if lease.num_samples}
        run.outbox.log(
            events.Committed(
                term=run.membership.group.version,
                first_round=number,
                last_round=number,
                data_epoch=done.data_epoch,
                leases=leases,
            )
        )
    ledger = run.progress.ledger
    num_steps = ledger.num_steps - sum(each.num_steps for each in ledger.provisional.values())
    for data_epoch in finished:
        loss = run.progress.take_epoch_loss(data_epoch)
        num_later = sum(done.num_steps for _, done in final if done.data_epoch > data_epoch)
        run.outbox.log(events.Epoch(data_epoch=data_epoch, loss=loss, steps=num_steps - num_later))


def log_ledger(run: Run) -> None:
    """Log the whole sample ledger, after the final rounds, which it no longer contains."""
    log_final(run)
    run.outbox.log(events.Ledger(**run.progress.ledger.to_event()))
    run.progress.ledger.has_unlogged_release = False
    run.progress.ledger_logged_s = run.now_s
