"""Restores the state of a run from its events, after its coordinator was killed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from itertools import islice
from typing import Any

from coterie.coordinator.state.agents import PROBED_FIELDS
from coterie.coordinator.state.membership import ServerState
from coterie.coordinator.state.planning import SYNC_COST_PRIOR
from coterie.coordinator.state.run_report import decision_from_event
from coterie.coordinator.state.run_state import Run
from coterie.coordinator.state.sample_ledger import SampleLedger
from coterie.planner.cost.throughput import Throughput
from coterie.transport.control.messages import Membership, Scores
from coterie.types import Layout
from coterie.world import Device, Link

Event = Mapping[str, Any]


def restore_run(run: Run, events: Iterable[Event]) -> None:
    """Replay the events since the run last started. Its agents reconnect afterwards.

    Little is lost, because agents report their last committed rounds again and measurements since
    the last decision are repeated. `events` is iterated twice.
    """
    run_start = max((at for at, event in enumerate(events) if event["kind"] == "run"), default=0)
    absent: set[str] = set()  # agents that were lost or suspected, and have not returned
    for event in islice(events, run_start, None):
        if event["kind"] == "agent":
            _restore_agent(run, event, absent)
        else:
            _apply_event(run, event)
    run.progress.ledger.finish_learned_epochs()
    run.membership.is_reconnecting = run.measurements.is_probing = run.has_begun
    if run.has_begun and run.planning.requested_strategy is None:
        run.membership.has_equal_optimizers = False  # a trial may have used local steps


def _apply_event(run: Run, event: Event) -> None:
    membership, progress, results = run.membership, run.progress, run.results
    match event["kind"]:
        case "books":
            progress.ledger = SampleLedger.from_event(event)
        case "block" | "committed" | "epoch":
            progress.ledger.replay(event)
            progress.issued_strategy = event.get("strategy", progress.issued_strategy)
            progress.epoch_loss = event.get("loss", progress.epoch_loss)
        case "term":
            membership.group = Membership(
                version=event["number"], members=tuple(event["members"]), store_endpoint=""
            )
            membership.server.is_used = event.get("by_star", membership.server.is_used)
        case "reach":
            silent = {(event["origin"], host): False for host in event["silent"]}
            membership.dial_results |= silent
        case "scores":
            fields = ("round", "metrics", "seconds")
            results.scores = Scores(**{key: event[key] for key in fields})
        case "takeover":
            results.scores = None  # they belong to a later state, which is lost
        case "checkpoint":
            results.last_saved_round = event.get("round", 0)
            results.last_save_pause_s = event.get("pause_s", 0.0)
        case "progress":
            run.elapsed_before_s = event["elapsed_s"]
            membership.at_work_s = dict(event.get("at_work_s", {}))
        case "agreed":
            progress.shared_values[event["key"]] = event["value"]
        case "pause":
            progress.recovery_pauses.append({event["member"]: event["seconds"]})
        case "server":
            _restore_server(membership.server, event)
        case _:
            _apply_plan_event(run, event)


def _apply_plan_event(run: Run, event: Event) -> None:
    measurements = run.measurements
    match event["kind"]:
        case "layout":
            shapes = tuple(tuple(shape) for shape in event["shapes"])
            run.layout = Layout(tuple(event["names"]), shapes)
            sources = event.get("sources", ())
            run.task_sources = tuple((tuple(tasks), size) for tasks, size in sources)
        case "owners":
            run.planning.task_owners = dict(event["tasks"])
        case "decision":
            _restore_decision(run, event)
        case "measured":
            name = event["member"]
            device = Device(name, **{key: event[key] for key in PROBED_FIELDS})
            run.membership.known_devices[name] = device
            measurements.solo_throughput[name] = Throughput(round(event["solo_per_s"]), 1, 1.0)
        case "link":
            link = Link(event["a"], event["b"], event["latency_s"], event["bytes_per_s"])
            measurements.links[frozenset((link.a, link.b))] = link
        case "trial":
            measurements.total_trial_s = event["seconds"]


def _restore_decision(run: Run, event: Event) -> None:
    decision = decision_from_event(event)
    # A user's script sets the batch.
    run.job = run.job.model_copy(update={"batch": decision.world.batch})
    run.planning.decisions.append(decision)
    run.planning.plan = decision.chosen
    measurements = run.measurements
    measurements.sync_cost = replace(SYNC_COST_PRIOR, intercept=decision.world.meeting_s)
    measurements.model_layers = decision.world.chain
    measurements.efficiency.restore(decision.world.learned)
    run.membership.known_devices |= {device.name: device for device in decision.world.devices}


def _restore_server(server: ServerState, event: Event) -> None:
    if event["state"] == "joined":
        server.pid, server.startup_s = event["pid"], event.get("seconds", 0.0)
    elif event["state"] == "suspected":
        server.fenced_pids.add(server.pid)


def _restore_agent(run: Run, event: Event, absent: set[str]) -> None:
    """Replay an `agent` event. A loss counts once, and only if the agent had work."""
    membership, name, state = run.membership, event["member"], event["state"]
    membership.last_pids[name] = event.get("pid", membership.last_pids.get(name, 0))
    membership.num_suspected += state == "suspected"
    membership.num_rejoined += state == "rejoined"
    if state == "lost" and name not in absent:
        had_work = run.has_work(name)
        membership.num_lost += had_work
        membership.failure_counts[name] += had_work
    membership.failure_counts[name] += state == "suspected"
    if state in ("lost", "suspected"):
        membership.missing.add(name)
        absent.add(name)
    elif state == "rejoined":
        membership.missing.discard(name)
    elif state in ("joined", "returned"):
        absent.discard(name)
