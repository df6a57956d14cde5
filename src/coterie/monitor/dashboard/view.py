"""Turns a digest into the JSON data of the dashboard's sections."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from coterie.config.hidden_secrets import hide_secrets
from coterie.monitor.dashboard.agents import AgentRecord, agent_rows
from coterie.monitor.dashboard.digest import Digest, Series
from coterie.monitor.error_lines import printable_lines
from coterie.monitor.run_view import contribution_bytes
from coterie.runs.limits import BUDGET_KEYS
from coterie.runs.log.event_text import (
    Event,
    describe_stop,
    json_numbers,
    mapping_of,
    metrics_of,
    number_of,
    numbers_of,
    printable,
    text_of,
)
from coterie.runs.log.shown_metrics import shown_metrics, shown_name, shown_value
from coterie.tracebacks import split_traceback

STATES = ("running", "done", "interrupted", "failed", "cut short")
ABSENT = -1  # Marks an interval of an agent's history in which it was absent.


def run_state(digest: Digest, is_in_use: bool) -> str:
    """Return the run's state as `coterie runs` names it, which is one of `STATES`.

    >>> run_state(Digest(), is_in_use=False)
    'cut short'
    """
    if (stopped := digest.latest.get("stopped")) is None:
        return "running" if is_in_use else "cut short"
    if stopped.get("reason") == "interrupted":
        return "interrupted"
    return "done" if stopped.get("ok") else "failed"


def sections(digest: Digest) -> dict[str, Any]:
    """Return everything that the page draws of a run, in parts that change independently."""
    return {
        "summary": _shown_summary(digest),
        "agents": _agents_with_history(digest),
        "marks": {"failure": digest.failures, "decision": digest.plans},
        "decisions": _decisions(digest),
        "time": _time(digest),
        "tasks": _tasks(digest),
        "knowledge": digest.transfers.graph().as_dict(),
        "serving": digest.latest.get("serving", {}),
        "notes": digest.notes,
        **{
            f"curve:{shown_name(name)}": _shown_columns(name, series)
            for name, series in digest.curves.items()
        },
    }


def summary(digest: Digest) -> dict[str, Any]:
    """Return the run's identity, progress and latest results."""
    run = digest.latest.get("run", {})
    progress = digest.latest.get("progress", {})
    waiting = digest.latest.get("waiting", {})
    return {
        **{name: text_of(run, name) for name in ("model", "version", "url")},
        **{name: number_of(progress, name) for name in ("loss", "per_s", "fraction", "eta_s")},
        "epochs": number_of(progress, "data_epoch"),
        "until": shown_metrics(numbers_of(run, "until")),
        "may_end_sooner": bool(numbers_of(run, "until").keys() - BUDGET_KEYS),
        "best": {task: _best(event) for task, event in digest.best.items()},
        "learning_rate": number_of(progress, "learning_rate"),
        "strategy": _strategy(digest),
        "plan": next((each.plan for each in digest.decisions[-1:]), ""),
        "step": number_of(progress, "steps") or digest.position.step,
        "elapsed_s": digest.position.elapsed_s,
        "duration_s": max(digest.duration_s, digest.position.elapsed_s),
        "metrics": json_numbers(metrics_of(progress))
        | {name[5:]: each.last for name, each in digest.curves.items() if name[:5] == "eval/"},
        "saved_step": number_of(digest.latest.get("checkpoint", {}), "step"),
        "end_reason": hide_secrets(describe_stop(digest.latest.get("stopped", {}))),
        "waiting": "" if waiting.get("over") else text_of(waiting, "text"),
        "totals": digest.totals,
    }


def failure(digest: Digest) -> dict[str, str]:
    """Return the error of a failed run, with its traceback or else its script's last output."""
    error = digest.latest.get("error") or {"text": digest.latest.get("stopped", {}).get("reason")}
    message, traceback = split_traceback(str(error.get("text") or ""))
    details = str(error.get("traceback") or traceback or "\n".join(digest.output))
    return {
        "message": printable(hide_secrets(message)),
        "details": printable_lines(hide_secrets(details)),
    }


def _shown_summary(digest: Digest) -> dict[str, Any]:
    found = summary(digest)
    metrics = {shown_name(k): v and shown_value(k, v) for k, v in found["metrics"].items()}
    return {**found, "metrics": metrics}


def _shown_columns(name: str, series: Series) -> dict[str, Any]:
    columns = _columns(series)
    if shown_name(name) == name:
        return columns
    sources = {"mean": "mean", "low": "high", "high": "low"}
    negated = {k: [-v for v in columns[source]] for k, source in sources.items() if columns.get(k)}
    return {**columns, **negated, "last": columns["last"] and -columns["last"]}


def _best(event: Event) -> dict[str, Any]:
    metric = text_of(event, "metric")
    value = number_of(event, "value")
    value = value and shown_value(metric, value)
    return {"metric": shown_name(metric), "value": value, "step": number_of(event, "step")}


def agents(digest: Digest) -> dict[str, dict[str, Any]]:
    """Return the current figures of each agent."""
    rows = agent_rows(digest.agents)
    tasks = _tasks(digest)
    for name, row in rows.items():
        row["tasks"] = [task for task, of in tasks.items() if of.get("agent") == name]
        if row["tasks"] and not row["is_absent"]:
            row["state"] = "training"
        # A lone agent sends no reports.
        if len(rows) == 1 and row["per_s"] is None and not row["is_absent"]:
            row["per_s"] = number_of(digest.latest.get("progress", {}), "per_s")
    return rows


def _tasks(digest: Digest) -> Mapping[str, Any]:
    tasks = mapping_of(digest.latest.get("progress", {}), "pupils")
    return {name: mapping_of(tasks, name) for name in tasks}


def _strategy(digest: Digest) -> str:
    return next((each.strategy for last in digest.decisions[-1:] for each in last.options), "")


def _agents_with_history(digest: Digest) -> list[dict[str, Any]]:
    delays = digest.timeline.delays()
    interval_s = digest.timeline.interval_s
    return [
        {
            "name": name,
            **row,
            "history": _history(
                [each.get(name) for each in delays], digest.agents[name], interval_s
            ),
        }
        for name, row in agents(digest).items()
    ]


def _history(delays: list[float | None], agent: AgentRecord, interval_s: float) -> list[int | None]:
    """Return the percentage by which the agent delayed others in each interval, or `ABSENT`."""
    history = [None if delay is None else round(100 * delay) for delay in delays]
    for from_s, until_s in agent.absences:
        span = slice(
            int(from_s / interval_s), None if until_s is None else int(until_s / interval_s) + 1
        )
        history[span] = [ABSENT] * len(history[span])
    return history


def _decisions(digest: Digest) -> list[dict[str, Any]]:
    decisions = list(digest.decisions)
    for last in decisions[-1:]:  # An outcome is logged only when its plan ends.
        if last.achieved_per_s is None and last.has_settled(digest.position):
            decisions[-1] = replace(last, achieved_per_s=digest.plan_per_s)
    first = int(digest.totals.get("decisions", 0)) - len(digest.decisions) + 1
    return [
        {
            **vars(decision),
            "number": number,
            "predicted_gain": decision.gain(decision.predicted_per_s),
            "achieved_gain": decision.gain(decision.achieved_per_s),
        }
        for number, decision in enumerate(decisions, first)
    ]


def _time(digest: Digest) -> dict[str, Any]:
    breaks_s = {
        "evaluation": digest.totals.get("evaluation_s", 0.0),
        "checkpoints": digest.totals.get("checkpoint_s", 0.0),
        "recovery": max(digest.pauses_s.values(), default=0.0),  # agents pause together
    }
    training_s = max(0.0, digest.position.elapsed_s - sum(breaks_s.values()))
    breaks_s["comparison"] = digest.totals.get("comparison_s", 0.0)  # It follows the training.
    start_s = max(0.0, digest.duration_s - digest.position.elapsed_s - breaks_s["comparison"])
    return {
        "run": {"start": start_s, "training": training_s, **breaks_s},
        "agents": digest.timeline.seconds(),
        "message_bytes": contribution_bytes(_strategy(digest), digest.latest.get("layout", {})),
    }


def _columns(series: Series) -> dict[str, Any]:
    """Return a curve as columns for uPlot, rounded to the digits that a chart can show."""
    names = ("mean", "low", "high") if series.values_per_bin > 1 else ("mean",)
    return {
        "step": [each.step for each in series.bins],
        "elapsed_s": [round(each.elapsed_s, 3) for each in series.bins],
        **{name: [float(f"{getattr(b, name):.5g}") for b in series.bins] for name in names},
        "last": series.last,
    }
