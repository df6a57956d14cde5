"""Checks that the agents of a group hold the same weights, and repairs them if they do not."""

from __future__ import annotations

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events
from coterie.sync.drift import TIME_SHARE, Replica, Verdict, pause_after_s

NOT_REPEATABLE_WARNING = (
    "This run may not be repeatable bit for bit despite `deterministic: true`. {agents} can round "
    "differently, and their weights are then realigned at times that vary. To repeat a run "
    "exactly, use only machines with the same system, hardware and version of PyTorch."
)


def is_check_due(run: Run) -> bool:
    """Return whether the agents should report a digest of their parameters after the next block."""
    checks = run.membership.checks
    members = run.membership.group.members
    cost_s = max((checks.costs_s.get(name, 0.0) for name in members), default=0.0)
    is_due = run.now_s >= checks.requested_s + pause_after_s(cost_s)
    return is_due and len(members) > 1 and run.rounds.exchanges_together


def may_round_differently(run: Run) -> bool:
    """Return whether the weights of the group's agents may differ by rounding."""
    return run.membership.checks.monitor.needs_sketches(_platforms(run).values())


def _platforms(run: Run) -> dict[str, str]:
    agents = ((name, run.membership.find(name)) for name in run.membership.group.members)
    return {name: agent.ready.platform for name, agent in agents if agent and agent.ready}


def record_digest(run: Run, name: str, report: messages.RoundReport) -> None:
    """Record an agent's digest, and compare the weights once all agents have reported theirs."""
    assert report.digest is not None
    checks = run.membership.checks
    checks.costs_s[name] = report.digest_s
    if report.realign_s:
        pause_s = report.realign_s / TIME_SHARE
        checks.may_realign_s = max(checks.may_realign_s, checks.realigned_s + pause_s)
    replicas = checks.replicas.setdefault(report.last_round, {})
    replicas[name] = Replica(report.digest, report.sketch)
    members = run.membership.group.members
    is_complete = len(replicas) >= len(members) and replicas.keys() >= set(members)
    # With a quorum, the others may reach the next check before a slow agent has reported.
    for number in sorted(n for n in checks.replicas if n < report.last_round + is_complete):
        _compare(run, number, checks.replicas.pop(number))


def _compare(run: Run, number: int, reported: dict[str, Replica]) -> None:
    """Form the group again if agents have diverged, or plan a copy of the tensors that drifted."""
    membership = run.membership
    checks = membership.checks
    replicas = {name: reported[name] for name in membership.group.members if name in reported}
    if len(replicas) < 2 or membership.is_aborted:
        return
    verdict = checks.monitor.judge(replicas)
    has_sketches = all(each.sketch is not None for each in replicas.values())
    checks.agreeing = set(replicas) - set(verdict.diverged) if has_sketches else set()
    checks.drifted = set(verdict.drifted)
    if verdict.warning:
        run.outbox.log(events.RunWarning(text=verdict.warning))
    if run.job.deterministic and not checks.has_warned_of_rounding:
        _warn_if_not_repeatable(run, verdict)
    if verdict.diverged:
        digests = {name: each.digest for name, each in replicas.items()}
        run.outbox.log(events.Disagreement(round=number, digests=digests, members=verdict.diverged))
        membership.abort(f"the agents' parameters differed after round {number}")
    elif verdict.tensors and number > checks.realigned_round and run.now_s >= checks.may_realign_s:
        checks.planned = verdict


def _warn_if_not_repeatable(run: Run, verdict: Verdict) -> None:
    platforms = _platforms(run)
    source = verdict.source
    unlike = [name for name, platform in platforms.items() if platform != platforms.get(source)]
    if others := unlike or verdict.drifted:
        agents = " and ".join(f"{name} ({platforms.get(name)})" for name in (source, others[0]))
        run.outbox.log(events.RunWarning(text=NOT_REPEATABLE_WARNING.format(agents=agents)))
        run.membership.checks.has_warned_of_rounding = True


def send_realignment(run: Run, last_round: int) -> None:
    """Order the planned copy, if there is one. It takes place after this round."""
    group = run.membership.group
    checks = run.membership.checks
    verdict, checks.planned = checks.planned, None
    if verdict is None:
        return
    checks.realigned_round = last_round
    checks.realigned_s = run.now_s
    source, _, drifted, tensors, _ = verdict
    run.outbox.log(events.Realignment(source=source, members=drifted, num_tensors=len(tensors)))
    order = messages.Realign(
        group_version=group.version, source=source, targets=drifted, tensors=dict(tensors)
    )
    for name in (source, *drifted):
        if name in run.membership.members:
            run.outbox.send(name, order)
