"""Serves the workspace of a queued job while it runs, and delivers its files at the end."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import chdir, closing, contextmanager, suppress
from pathlib import Path

from coterie.cluster.transport.control.admission import Admission
from coterie.cluster.transport.control.channel import ControlServer
from coterie.cluster.transport.control.key_files import TOKEN_FILE, read_key_files
from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.workspaces import tree
from coterie.cluster.workspaces.delivery import deliver, set_aside, show_new_files, take_back
from coterie.cluster.workspaces.home import Delivered, HomeWorkspace
from coterie.cluster.workspaces.host import WorkspaceHost
from coterie.cluster.workspaces.inside import Location
from coterie.cluster.workspaces.offer import WorkspaceOffer
from coterie.cluster.workspaces.overlay import installed_versions
from coterie.cluster.workspaces.packages import other_versions
from coterie.cluster.workspaces.plan import place_in
from coterie.cluster.workspaces.session import REPEAT_S, job_variables, repeat_until
from coterie.cluster.workspaces.snapshot import link_to_project, private_snapshot
from coterie.cluster.workspaces.verdict import Verdict, decide, notes
from coterie.config.hidden_secrets import hide_values, hide_values_in
from coterie.errors import EXIT_FAILED, JobError
from coterie.machine.host.lent_agents import follow_umask
from coterie.machine.processes.child_process import EXIT_INTERRUPTED
from coterie.machine.processes.signals import call_on_interrupt, send_signal
from coterie.pool import repeats
from coterie.pool.decision.run_watch import RunWatch
from coterie.pool.queue import Entry, Queue
from coterie.pool.queued_command import QueuedCommand
from coterie.pool.sweeps.results import is_best_so_far
from coterie.runs.checkpoints.staged_files import is_staging
from coterie.runs.folder.find_run import MACHINES_FILE
from coterie.runs.folder.run_folder import is_resumable
from coterie.runs.folder.written_files import WORKSPACE_VARIABLE

CANCEL_S = 20.0  # in which a cancelled script must have begun to save
BACKGROUND_STOPPED = (
    "Its script has ended, but the processes that it had left running were stopped. If they had "
    "work to finish, submit it again."
)
Result = tuple[int, str]


def home_of(entry: Entry) -> HomeWorkspace:
    submission = entry.submission
    return HomeWorkspace(submission.plan, submission.run_path, submission.files_path)


def run_hosted(
    queue: Queue, entry: Entry, listen: str, keys: Path, run: Callable[[], Result]
) -> Result:
    """Call `run`, or wait for the job's command, while machines can enter its workspace.

    Call this in the job's process, each time that the job starts. The first start creates the
    workspace. Before this returns, it waits for the job's last processes and files. A script or
    command whose files have not all arrived fails, even if it has exited with 0.

    If a job with files has ended, its result is stored. A later call returns that result without
    running the job again, so that only `deliver_files` is repeated after a crash.

    Returns:
        The exit code, and the error or verdict. EXIT_INTERRUPTED returns the job to the queue.
    """
    home = home_of(entry)
    plan = home.plan
    if home.state.result:
        return home.state.result
    follow_umask()
    command = QueuedCommand(entry)

    def can_continue() -> bool:
        return entry.submission.is_resumable or is_resumable(home.run)

    if home.state.is_void:
        repeats.discard_attempt(entry, home)
    if plan.roots and (home.state.is_void or not (home.state.initial and home.path.is_dir())):
        create_workspace(home, entry)
    else:
        home.state.has_continued = is_resumable(home.run) or (
            can_continue() and bool(home.changes())
        )
    offer = WorkspaceOffer(home, plan.variables(), command.words)
    host = WorkspaceHost(
        home,
        offer,
        (keys / TOKEN_FILE).read_text("ascii"),
        can_continue,
        command.record,
        repeats.circumstances_of(queue, entry, home),
        lambda device: _has_trained(queue, home, device),
    )
    if plan.roots:
        location = Location(path=home.path, roots=offer.common.roots)
        os.environ.update(job_variables(offer.for_home(), location))
        os.environ[WORKSPACE_VARIABLE] = str(keys)
        folder = home.path / plan.folder
    else:
        folder = Path.cwd()
    with chdir(folder), _serving(host, listen, keys), _watching(queue, entry, host):
        exit_code = EXIT_FAILED
        try:
            if command.words:
                exit_code, text = command.wait(host)
            else:
                exit_code, text = run()
        finally:
            problem = _finish(queue, entry, host, has_succeeded=not exit_code)
            _record_machines(host)
            for log in (*home.run.glob("*.log"), *queue.job_folder(entry.id).glob("*.log")):
                hide_values_in(log)
    exit_code, text = _checked(host, exit_code, hide_values(text), problem)
    if not exit_code and _has_lost_background(host):
        home.state.result = (EXIT_FAILED, BACKGROUND_STOPPED)
        home.save()
        if queue.get(entry.id).is_cancelled:
            return EXIT_INTERRUPTED, ""
        return home.state.result
    if plan.roots and exit_code != EXIT_INTERRUPTED:
        home.state.result = (exit_code, text)
        home.save()
    return exit_code, text


def _has_trained(queue: Queue, home: HomeWorkspace, device: str) -> bool:
    """Return whether a device's machine may have contributed to the job's run."""
    watch = RunWatch(home.run)
    watch.update()
    pairings = {each["name"]: each["pairing_id"] for each in queue.devices()}
    machines = {pairings.get(name) for name in watch.measured.join_s}
    return not machines or None in machines or pairings.get(device) in {*machines, None}


def _finish(queue: Queue, entry: Entry, host: WorkspaceHost, has_succeeded: bool) -> str:
    """Wait for the job's last processes and files, and return why some cannot be sent, if so."""
    home = host.home

    def expect_loss() -> None:
        """Store a failure in advance, in case a reboot stops the background processes."""
        is_awaited = any(d["job"] == entry.id and d["awaited"] for d in queue.devices())
        if is_awaited and has_succeeded and home.plan.kind == "script" and not home.state.result:
            with host.lock:
                home.state.result = (EXIT_FAILED, BACKGROUND_STOPPED)
                home.save()

    with call_on_interrupt(host.dismiss), _repeating(expect_loss):
        return host.finish(has_succeeded)


def _has_lost_background(host: WorkspaceHost) -> bool:
    """Return whether the processes that outlived a script were stopped, or lost their lender."""
    was_awaited = host.home.state.result is not None
    statuses = (each.status for each in host.last_writers())
    return any(each.exit_code or (was_awaited and each.phase != "left") for each in statuses)


def create_workspace(home: HomeWorkspace, entry: Entry) -> None:
    """Create a job's workspace, with the outputs of the jobs after which it runs."""
    plan = home.plan
    with home.ledger() as ledger:  # Predictions in JSON would count as frozen configuration.
        for path in entry.submission.batch_outputs:
            stamp = tree.stamp_at(Path(path))
            if stamp:
                ledger.setdefault(plan.name_of(path), Delivered(stamp, stamp, "", ""))
    home.create()
    if plan.is_script or not entry.submission.after_jobs:
        return
    # A job file finds its data through the snapshot, which is older than these outputs.
    with home.ledger() as ledger:
        for name, item in home.state.project.items():
            place = place_in(tree.path_of(plan.snapshot), plan.top, name)
            is_output = name in ledger and ledger[name].snapshot != plan.snapshot
            is_wanted = not os.path.lexists(place) or (is_output and item.kind == "file")
            is_in_snapshot = place.parent.is_dir() and place.parent.resolve() == place.parent
            if is_wanted and is_in_snapshot and not tree.SNAPSHOT_NAME.fullmatch(place.name):
                tree.remove(place)
                link_to_project(plan, name)


def _checked(host: WorkspaceHost, exit_code: int, text: str, problem: str) -> Result:
    """Fail a job whose outputs are incomplete, and requeue one that may have lacked an input."""
    home = host.home
    state = home.state
    if state.is_void:
        home.save()
        return EXIT_INTERRUPTED, ""
    if exit_code == EXIT_INTERRUPTED or not home.plan.is_script:
        return exit_code, text
    if exit_code:
        for each in host.last_writers():
            if host.may_have_lacked(each):
                reason = (
                    f"It has failed on {each.name}, which may lack a file that --input could "
                    f"send. {text}"
                )
                state.obstacle = state.obstacle or reason
                state.is_void = decide(state.differences, host.circumstances).outcome == "repeat"
                home.save()
                return EXIT_INTERRUPTED, ""
        return exit_code, text
    if state.writer:
        return EXIT_FAILED, f"{state.writer} has not sent its last files. {problem}".strip()
    lost = [
        name for name, stamp in state.unsent.items() if tree.stamp_at(home.path / name) == stamp
    ]
    if lost:
        return EXIT_FAILED, f"A machine was lost before it had sent {home.plan.shown(lost)}."
    return 0, text


@contextmanager
def _serving(host: WorkspaceHost, listen: str, folder: Path) -> Iterator[None]:
    (keys,) = read_key_files(folder)
    admission = Admission(frozenset({keys.join_key.agent_public}))
    with (
        closing(ControlServer(listen, keys, admission)) as server,
        closing(FetchBroker(server.port_forwarder, keys, admission)) as broker,
        _repeating(server.receive),  # It tells machines the other addresses of this one.
    ):
        host.serve(broker)
        yield


@contextmanager
def _watching(queue: Queue, entry: Entry, host: WorkspaceHost) -> Iterator[None]:
    """Show the job's new files in the project, and end a script that must not go on."""
    home = host.home
    since_s = time.monotonic()

    def show() -> None:
        if home.plan.roots and os.path.isdir(entry.submission.folder) and not home.state.is_void:
            with host.lock:
                show_new_files(home)

    def enforce() -> None:
        nonlocal since_s
        current = queue.get(entry.id)
        if home.state.is_void and home.plan.kind == "script":
            expected = {"run_id": entry.run_id, "is_stopping": False}
            if queue.update(entry.id, expected, is_stopping=True):
                send_signal(os.getpid(), signal.SIGTERM)
        if not (current.is_cancelled or current.is_held) or is_staging(home.run, 2 * REPEAT_S):
            since_s = time.monotonic()
        elif home.plan.is_script and time.monotonic() > since_s + CANCEL_S:
            host.dismiss()

    with _repeating(show), _repeating(enforce):
        yield


@contextmanager
def _repeating(step: Callable[[], object]) -> Iterator[None]:
    is_over = threading.Event()
    thread = threading.Thread(target=repeat_until, args=(is_over, step), daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def _record_machines(host: WorkspaceHost) -> None:
    path = host.home.run / MACHINES_FILE
    with suppress(OSError, ValueError):
        machines = {}
        if path.exists():
            machines = json.loads(path.read_bytes())
        for visitor in host.visitors.values():
            if visitor.status.versions:
                machines[visitor.name] = visitor.status.versions
        if machines:
            path.write_text(json.dumps(machines, indent=2), "ascii")
        _note_versions(host)


def _note_versions(host: WorkspaceHost) -> None:
    home = host.home
    plan = home.plan
    own = installed_versions(sys.executable, plan.packages)
    is_command = plan.kind == "command"  # It may use another interpreter than this one at home.
    if is_command and "torch" not in plan.packages.imports:
        own = {"python": own["python"]} if plan.is_python else {}
    for visitor in host.visitors.values():
        if is_command and visitor.is_own:
            continue
        wanted = {name: own[name] for name in ("python", "torch") if name in own}
        of_machine, of_job = other_versions(
            wanted | plan.packages.required, visitor.status.versions
        )
        home.note_words("version", of_machine, visitor.name)
        is_harmless = visitor.is_own or not plan.is_script  # A run compares its agents' libraries.
        home.note_words("version" if is_harmless else "package", of_job, visitor.name)
    if home.state.differences:
        home.save()


def deliver_files(queue: Queue, entry: Entry, is_accepted: bool = False) -> Verdict:
    """Judge a job whose program has succeeded, and bring its files into the project if it is done.

    Call this before the queue records the job's end, so that the jobs after it find its files.
    Hold the job's `ending_lock` meanwhile, because two trials must not both count as the best.
    """
    home = home_of(entry)
    if not home.state.initial:
        return Verdict("done", notes(home.state.differences))
    job = repeats.circumstances_of(queue, entry, home)
    if job.is_trial:  # Its score is read there.
        home.keep(home.kept)
    verdict = deliver(home, job, job.is_trial and is_best_so_far(queue, entry), is_accepted)
    verdict = repeats.follow(queue, entry, home, verdict)
    home.state.is_delivered = verdict.outcome != "repeat"
    home.save()
    return verdict


def set_files_aside(entry: Entry) -> str:
    """Keep the files of a job that has failed, or was cancelled or stopped, and say where."""
    home = home_of(entry)
    if not home.state.initial:
        return ""
    text = set_aside(home)
    home.state.is_delivered = True
    home.save()
    return "" if entry.submission.sweep else text


def reopen(entry: Entry) -> None:
    """Prepare the files of a job that has failed or was cancelled for another start."""
    home = home_of(entry)
    if not home.plan.variables_path.exists():
        raise JobError(
            "Its variables were not kept. Submit it again, with --resume if it has saved."
        )
    if home.state.result == (EXIT_FAILED, BACKGROUND_STOPPED):
        raise JobError(BACKGROUND_STOPPED)
    has_succeeded = home.state.result and not home.state.result[0]  # Only its delivery has failed.
    if home.state.is_void:
        repeats.reopen(entry, home)
    elif not home.state.initial:
        shutil.rmtree(home.path, ignore_errors=True)  # It holds only links to the project.
    elif not has_succeeded:
        home.state.result = None
        take_back(home, is_trial=bool(entry.submission.sweep))


def clean_up(queue: Queue, entry: Entry) -> None:
    """Delete the secrets and the workspace of a job that has ended, unless a retry needs them."""
    home = home_of(entry)
    if not entry.is_aborted:
        delete_secrets(queue, entry)
    if not (entry.is_aborted and (home.state.is_void or home.changes() or is_resumable(home.run))):
        home.remove()


def delete_secrets(queue: Queue, entry: Entry) -> None:
    plan = home_of(entry).plan
    plan.variables_path.unlink(missing_ok=True)
    others = [each for each in queue.trials_with(entry) if each.id != entry.id]
    if all(each.ended_s and not each.is_aborted for each in others):
        shutil.rmtree(private_snapshot(plan), ignore_errors=True)
