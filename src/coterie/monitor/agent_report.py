"""Reports how quickly a reinforcement learning run reached its return, and at what cost."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from coterie.leases import count_positions
from coterie.runs.log.committed import CommittedRounds
from coterie.runs.log.event_text import Event, format_duration, format_number, mapping_of, number_of

RETURN = "return"


def report_learning(events: Iterable[Event]) -> dict[str, float]:
    """Return the environment steps and seconds up to the last evaluation of the return.

    After a resume, both cover the whole run without the discarded steps. The report of a finished
    run also has the steps per CPU second and the largest agent's memory. It is empty for runs that
    have no return.

    >>> report_learning([
    ...     {"kind": "run", "time_s": 1.0, "until": {"return": 9.0}},
    ...     {"kind": "committed", "leases": {"a": [[0, 50]]}},
    ...     {"kind": "scores", "time_s": 3.5, "metrics": {"return": 9.5}},
    ... ])
    {'return': 9.5, 'environment_steps': 50, 'seconds': 2.5, 'wanted_return': 9.0}
    """
    report: dict[str, float] = {}
    usage: list[Event] = []
    committed: list[CommittedRounds] = []
    wanted = None
    num_steps = 0
    epoch_size = 0
    seconds = 0.0
    scored_round = 0.0
    last_s = None
    for event in events:
        if (time_s := number_of(event, "time_s")) is not None:
            if last_s is not None and event["kind"] != "run":  # Skip the break before a resume.
                seconds += max(0.0, time_s - last_s)
            last_s = time_s
        if (resumed_round := number_of(event, "resumed_round")) is not None:
            committed = [kept for each in committed if (kept := each.up_to(resumed_round))]
            num_steps = sum(count_positions(each.spans) for each in committed)
        match event["kind"]:
            case "run":
                wanted = number_of(mapping_of(event, "until"), RETURN)
            case "committed":
                committed.append(rounds := CommittedRounds.of(event))
                num_steps += count_positions(rounds.spans)
                epoch_size = max([epoch_size, *(stop for _, stop in rounds.spans)])
            case "scores":
                found = number_of(mapping_of(event, "metrics"), RETURN)
                if found is not None:
                    scored_round = number_of(event, "round") or 0.0
                    # The last steps of an epoch may be logged after its scores.
                    total = max(num_steps, int(number_of(event, "epochs") or 0) * epoch_size)
                    report = {RETURN: found, "environment_steps": total, "seconds": seconds}
            case "work" | "memory":
                usage.append(event)
            case "summary" if report:
                report |= _costs(event) or _costs_of_agents(usage)
    if report and scored_round:  # A round within an epoch may be logged after its scores too.
        scored = (kept for each in committed if (kept := each.up_to(scored_round)))
        num_scored = sum(count_positions(each.spans) for each in scored)
        report["environment_steps"] = max(report["environment_steps"], num_scored)
    return report | ({"wanted_return": wanted} if report and wanted is not None else {})


def _costs(summary: Event) -> dict[str, Any]:
    names = ("steps_per_cpu_s", "memory_bytes")
    return {name: found for name in names if (found := number_of(summary, name)) is not None}


def _costs_of_agents(usage: list[Event]) -> dict[str, Any]:
    """Compute the steps per CPU second and the peak memory from the agents' reports.

    >>> _costs_of_agents([{"num_samples": n, "cpu_s": 2} for n in (30, 10)] + [{"used_bytes": 7.0}])
    {'steps_per_cpu_s': 10.0, 'memory_bytes': 7.0}
    """
    steps, cpu_s, used_bytes = (
        [number_of(event, name) or 0.0 for event in usage]
        for name in ("num_samples", "cpu_s", "used_bytes")
    )
    if not any(cpu_s):
        return {}
    return {"steps_per_cpu_s": sum(steps) / sum(cpu_s), "memory_bytes": max(used_bytes)}


def describe_learning(report: dict[str, float]) -> list[str]:
    """Format the report as sentences.

    >>> describe_learning({"return": 9.5, "environment_steps": 5e4, "seconds": 8.0})
    ['The return was 9.5 after 50,000 environment steps and 8.0 s.']
    """
    if not report:
        return []
    wanted = report.get("wanted_return")
    is_reached = wanted is not None and report[RETURN] >= wanted
    goal = (
        f" (target {wanted:g} {'reached' if is_reached else 'not reached'})"
        if wanted is not None
        else ""
    )
    lines = [
        f"The return was {format_number(report[RETURN])}{goal} after "
        f"{report['environment_steps']:,.0f} environment steps and "
        f"{format_duration(report['seconds'])}."
    ]
    if "steps_per_cpu_s" in report:
        lines.append(
            f"The run took {report['steps_per_cpu_s']:,.0f} steps per CPU second including "
            f"evaluations, and used {report['memory_bytes'] / 1e6:,.0f} MB of memory."
        )
    return lines
