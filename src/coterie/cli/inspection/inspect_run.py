"""The commands that read a run without changing it."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import typer

from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    EVENTS_FILE,
    RUN_HELP,
    AsJson,
    RunName,
    RunsFolder,
    command_output,
    complete_run,
    find_run,
    latest_run,
    terminal_width,
)
from coterie.errors import EXIT_FAILED, JobError
from coterie.launch.protect_inputs import check_outputs, recording_reads


def explain(
    run: RunName,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Explain where a run's time went, and why it chose its strategy and batch sizes.

    The first lines name the largest parts of the time, and what would shorten them. A table of each
    agent's seconds follows. For each plan, the command then shows the measurements, the
    alternatives, and how well the prediction held. For separate tasks, it lists the knowledge
    updates.
    """
    with command_output(as_json) as write_output:
        from coterie.monitor import agent_report, knowledge_report, time_summary
        from coterie.planner import explain as decision_report
        from coterie.runs.log.event_log import FREQUENT_KINDS, StoredEvents
        from coterie.runs.time_account import UNREAD_KINDS, TimeAccount

        folder = find_run(run, runs)
        events = list(StoredEvents(folder / EVENTS_FILE, FREQUENT_KINDS))
        decisions = decision_report.explain(events)
        lines = decision_report.describe_decisions(decisions)
        lines += knowledge_report.describe_knowledge(events)
        learned = agent_report.report_learning(
            StoredEvents(folder / EVENTS_FILE, skip=("block", "pace", "said"))
        )
        lines += agent_report.describe_learning(learned)
        transfers = knowledge_report.TransferGraph.of(events)
        report: dict[str, Any] = {"folder": str(folder), "decisions": decisions}
        if transfers.students:
            report["knowledge"] = transfers.as_dict()
        for kind in ("ranks", "roles"):
            if placements := decision_report.explain_ranks(events, kind):
                report[kind] = placements
                lines += [*([""] if lines else []), *decision_report.describe_ranks(placements)]
        if learned:
            report["learned"] = learned
        account = TimeAccount(StoredEvents(folder / EVENTS_FILE, UNREAD_KINDS))
        if table := account.describe():
            report["time"] = {"total_s": account.total_s, "agents": account.by_agent()}
        phases = StoredEvents(folder / EVENTS_FILE, time_summary.UNREAD_KINDS)
        report["summary"] = summary = time_summary.summarize_time(account, phases)
        sections = [summary, table, lines or ["This run has not made a plan yet."]]
        write_output(report, [line for each in sections if each for line in ("", *each)][1:])


def graph(
    run: RunName,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            metavar="FILE",
            help="Write the graph to a .json, .graphml or .png file. PNG needs matplotlib.",
        ),
    ] = None,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Show how the tasks of a run help or hurt one another.

    For separate tasks, the graph shows which task taught which. For a multi-task model, it shows
    how a step on one task changes the losses of the others, which needs the job's code and data.
    """
    with command_output(as_json) as write_output:
        if out is not None and out.suffix == ".png":
            from coterie.config.installed import require_package

            require_package("matplotlib", f"--out {out}")
        folder = find_run(run, runs)
        with recording_reads() as read:
            view = _interference_view(folder) or _transfer_view(folder)
        check_outputs([out] if out else [], [folder, *read])
        lines = [*view.lines, *([f"Wrote {view.save(out)}."] if out else [])]
        write_output({"folder": str(folder), **view.data}, lines)


class _GraphView(NamedTuple):
    """A graph as JSON data, as text, and a function that writes it to a file."""

    data: Mapping[str, Any]
    lines: Sequence[str]
    save: Callable[[Path], Path]


def _interference_view(folder: Path) -> _GraphView | None:
    """Measure the interference among a multi-task model's tasks. Other jobs give None."""
    from coterie.config.job import load_job
    from coterie.config.task_specs import MultiSpec

    if not (file := folder / "job.yaml").exists():
        return None
    if not isinstance((job := load_job(file)).task, MultiSpec):
        return None
    from coterie.knowledge.affinity_graph import AffinityGraph
    from coterie.launch.evaluate import measure_interference

    interference = measure_interference(folder, job)
    effects_graph = AffinityGraph(
        interference.names, "loss removed by a step", interference.gain, interference.error
    )
    return _GraphView(
        json.loads(effects_graph.to_json()),
        [*interference.table(), *interference.lines()],
        effects_graph.save,
    )


def _transfer_view(folder: Path) -> _GraphView:
    """Build the graph of the knowledge updates among separate tasks."""
    from coterie.monitor.knowledge_report import TransferGraph
    from coterie.runs.log.event_log import StoredEvents

    transfers = TransferGraph.of(StoredEvents(folder / EVENTS_FILE))

    def save(out: Path) -> Path:
        if out.suffix != ".png":
            return transfers.save(out)
        from coterie.knowledge.affinity_graph import AffinityGraph

        return AffinityGraph.from_json(json.dumps(transfers.matrices())).save(out)

    return _GraphView(transfers.as_dict(), transfers.lines(), save)


def audit(
    run: RunName,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Check that every epoch used each sample exactly once.

    This reads the event log, and exits with 1 if samples of a finished epoch were lost, repeated or
    not recorded. Separate tasks are checked by their counts of samples and epochs. Single-device
    runs of the first release did not record their samples.
    """
    with command_output(as_json) as write_output:
        from coterie.runs.log.audit import UNAUDITED_KINDS
        from coterie.runs.log.audit import audit as audit_events
        from coterie.runs.log.event_log import StoredEvents

        folder = find_run(run, runs)
        events = StoredEvents(folder / EVENTS_FILE, UNAUDITED_KINDS)
        sample_audit = audit_events(events)
        report = {
            "folder": str(folder),
            "exact": sample_audit.is_exact,
            "samples_lost": sample_audit.num_lost,
            "samples_repeated": sample_audit.num_repeated,
            "samples_unrecorded": sample_audit.num_unrecorded,
            "epochs": [asdict(finding) for finding in sample_audit.epoch_audits],
            "learners": [asdict(finding) for finding in sample_audit.learner_audits],
        }
        lines = [finding.summary for finding in sample_audit.epoch_audits]
        lines += [finding.summary for finding in sample_audit.learner_audits]
        if not lines and any(e["kind"] == "ranks" for e in events):
            report["exact"] = None
            lines = ["Real ranks draw their own samples, so this run has no record to audit."]
        write_output(report, lines or ["This run has not finished an epoch yet."])
        raise typer.Exit(0 if sample_audit.is_exact else 1)


def top(
    run: Annotated[
        str | None,
        typer.Argument(metavar="RUN", help=RUN_HELP, autocompletion=complete_run),
    ] = None,
    once: Annotated[
        bool, typer.Option("--once", help="Print the current state once and exit.")
    ] = False,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Watch a run in the terminal.

    Shows the progress, the plan, each agent's speed and waiting time, and recent events. It
    defaults
    to the newest run, and Ctrl-C does not stop the run.
    """
    with command_output(as_json) as write_output:
        from rich.console import Console

        from coterie.monitor import run_view

        folder, console = find_run(run, runs) if run else latest_run(runs), Console()
        if as_json:
            view = run_view.read_run_view(folder / EVENTS_FILE)
            write_output({"folder": str(folder), **view.as_dict()}, ())
        elif once or not console.is_interactive:
            view = run_view.read_run_view(folder / EVENTS_FILE)
            console.print(run_view.render_run(view, console.width))
        else:
            with suppress(KeyboardInterrupt):  # Ctrl-C closes the display and leaves the run alone.
                run_view.LiveRunView(folder / EVENTS_FILE).watch(console)


def logs(
    run: RunName,
    agent: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Show only this agent, `coordinator`, or `hub` (the parameter server).",
        ),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", help="Keep printing new lines until the run ends.")
    ] = False,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Print a run's events and the output of its processes.

    This includes the measurements that the live screen leaves out. Join keys are hidden.
    """
    with command_output(as_json) as write_output:
        from coterie.monitor import log_lines

        if follow and as_json:
            raise JobError("--follow cannot be combined with --json. Use one of them.")
        folder = find_run(run, runs)
        if follow:
            with suppress(KeyboardInterrupt):
                for line in log_lines.follow(folder, agent):
                    print(line, flush=True)
            return
        transcript = log_lines.read_transcript(folder, agent)
        write_output({"folder": str(folder), **transcript.as_dict()}, transcript.lines())


RunNames = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[RUN]...",
        help="The names or folders of the runs. Defaults to the newest run.",
        autocompletion=complete_run,
    ),
]
Metrics = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME", help="A curve to draw, such as `accuracy` or `'system/*'`. Can be repeated."
    ),
]
OutFile = Annotated[
    Path, typer.Option(metavar="FILE", help="The file to write: .png, .svg, .pdf or .csv.")
]


def plot(
    names: RunNames = None,
    out: OutFile = Path("curve.png"),
    metric: Metrics = None,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Plot loss and metrics, and compare runs.

    Curves are drawn by step and by time. The command also prints the table of `coterie runs` for
    these runs, and the last value of each curve.

        coterie plot digits digits-2 --out curve.svg
    """
    with command_output(as_json) as write_output:
        from coterie.monitor.plots import comparison, files
        from coterie.monitor.run_table.facts import RunFacts
        from coterie.monitor.run_table.table import RunTable

        files.check_suffix(out)
        folders = [find_run(name, runs) for name in names] if names else [latest_run(runs)]
        check_outputs([out], folders)
        found = comparison.read_runs(folders)
        files.write_curves(found, metric or (), out)
        shown = comparison.choose_curves(found, metric or ())
        table = RunTable({n: RunFacts.read(f) for n, f in comparison.name_runs(folders).items()})
        lines = [*table.lines(terminal_width()), "", *comparison.table_lines(found, shown)]
        write_output(
            {"path": str(out), "runs": comparison.as_dict(found, shown)},
            [*lines, f"Wrote {out}."],
        )


def track(
    run: RunName,
    trackers: Annotated[
        list[str],
        typer.Argument(
            metavar="TRACKER...", help="One or more of tensorboard, mlflow, trackio and wandb."
        ),
    ],
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Upload a finished run to experiment trackers.

    Only what a tracker does not have yet is sent. Exits with 1 if a tracker fails.

        coterie track digits tensorboard mlflow
    """
    with command_output(as_json) as write_output:
        from coterie.config.installed import installed_trackers
        from coterie.runs.folder.run_lock import check_unused
        from coterie.runs.tracker_processes import TrackerProcesses

        folder, names = find_run(run, runs), installed_trackers(trackers)
        check_unused(folder)
        failed = TrackerProcesses(folder, names).close()
        sent = [name for name in names if name not in failed]
        write_output({"sent": sent, "failed": failed}, [f"Sent {folder} to {n}." for n in sent])
        raise typer.Exit(EXIT_FAILED if failed else 0)
