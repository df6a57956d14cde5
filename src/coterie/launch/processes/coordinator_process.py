"""The coordinator's process, which connects a coordinator to its run host, a clock and files.

It runs as `python -m coterie.launch.processes.coordinator_process RUN_FOLDER PID`, where PID is the
user's command. Loads no torch.
"""

from __future__ import annotations

import gc
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from coterie.cluster.host.local_agents import LocalAgents
from coterie.cluster.host.local_workers import local_agent_names
from coterie.cluster.host.run_host import RunHost
from coterie.cluster.host.supervisor import WorkerSupervisor
from coterie.cluster.offers.offer import RunOffer
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.file_offers import FileOffer
from coterie.cluster.transport.control.messages import SERVER, Heartbeat, StateChunk, Stop
from coterie.cluster.transport.control.rank_messages import Relaunch
from coterie.cluster.transport.control.sample_key import SampleKey
from coterie.cluster.transport.fetch.own_copies import OWN_COPIES
from coterie.config.best_metric import best_metric_of
from coterie.config.job import Job, dump_job, load_job
from coterie.config.task_specs import SeparateSpec
from coterie.engines.processes.data_source import DataSourceProcess
from coterie.engines.processes.parameter_server import ServerProcess
from coterie.errors import EXIT_FAILED, EXIT_REFUSED, CoterieError
from coterie.launch.processes.agent_connections import AgentConnections
from coterie.launch.start.command_clock import command_age_s, group_age_s
from coterie.launch.start.starting_point import read_first_weights
from coterie.machine.limits.resources import granted_cores, memory_available_bytes
from coterie.machine.processes.child_process import (
    EXIT_INTERRUPTED,
    EXIT_MODEL_LOST,
    EXIT_PARKED,
    announce_own_exit,
    describe_exit,
)
from coterie.machine.processes.fork_client import ForkServer
from coterie.machine.processes.parent_process import ProcessWatchdog, die_with_parent
from coterie.machine.processes.python_command import allow_imports_from_working_folder
from coterie.machine.processes.signals import drain, receive_signals, wake_on_signals
from coterie.machine.processes.start_method import fork_by_default
from coterie.rounds.coordinator.coordinator import Coordinator
from coterie.rounds.coordinator.state.base_run import BaseRun
from coterie.rounds.coordinator.user_scripts import is_log_version
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.best_weights import known_value
from coterie.runs.checkpoints.checkpoint import LoadedCheckpoint
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.checkpoints.staged_files import (
    STAGING_FOLDER,
    clear_staging_folder,
    cleared_staging_folder,
    is_staging,
)
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.liveness import mark_alive
from coterie.runs.folder.requests import take_request
from coterie.runs.folder.run_folder import first_step_s, resumes_without_checkpoint, write_job_file
from coterie.runs.folder.run_lock import share_lock
from coterie.runs.limits import BUDGET_KEYS, INTERRUPTED
from coterie.runs.log import events
from coterie.runs.log.audit import UNAUDITED_KINDS, audit
from coterie.runs.log.event_log import WARNING_PREFIX, StoredEvents
from coterie.runs.log.event_text import Event, printable
from coterie.runs.log.process_logs import trim_logs
from coterie.runs.recorder import RunRecorder
from coterie.runs.time_account import UNREAD_KINDS, TimeAccount
from coterie.runs.trained_time import earlier_training_s
from coterie.scripts.file_hub.own_copies import CopyChecker
from coterie.scripts.file_hub.script_files import FolderHub
from coterie.scripts.ranks.coordinator.relaunch import EarlyOutput, relaunch_event
from coterie.scripts.ranks.coordinator.run_state import RanksRun
from coterie.scripts.ranks.kept_files import KEPT_FOLDER, settle_kept_files
from coterie.scripts.script_exits import (
    ScriptExitWait,
    report_late_output,
)

if TYPE_CHECKING:  # A run imports these coordinators only if it needs them.
    from coterie.launch.processes.project_service import ProjectService
    from coterie.scripts.ranks.coordinator.coordinator import RanksCoordinator
    from coterie.separate.coordinator.coordinator import SeparateCoordinator

TICK_S = 0.1
MIN_PAUSE_S = 1.0  # between two ticks, after which this process was asleep or busy
HEARTBEAT_S = 2.0
CHECK_TIMEOUT_S = 30.0  # for the check of the delivered model
MAX_FILE_NOTES = 10  # in the summary
SAVE_TIMEOUT_S = 10.0  # how long saving may stall after the user's command was killed
UNREPLAYED_KINDS = frozenset({"pace", "said", "work"})  # the frequent ones


class CoordinatorProcess:
    """Runs a coordinator until its run is over."""

    def __init__(
        self,
        run_folder: Path,
        launcher_pid: int,
        resume: LoadedCheckpoint | None,
        past_events: Iterable[Event] = (),
        after_model_loss: bool = False,
        fork_server: ForkServer | None = None,
    ) -> None:
        self.job = load_job(run_folder / "job.yaml")
        self._offer = RunOffer.of(self.job)
        self._project = _open_project(self.job, run_folder)
        if self._project:
            self._offer = replace(self._offer, workspace=self._project.offer.describe())
        self._run_folder = run_folder
        self._past_events = () if after_model_loss else past_events
        # The recorder is opened only once the port is, so that a refused run leaves no log.
        self._host = RunHost.for_run(self.job, run_folder, self._log, past_events)
        self._control_server = self._host.control
        self._control_server.has_workspace = self.job.sends_workspace
        self._recorder = RunRecorder(run_folder, self.job)
        self._agents = create_agents(self.job, run_folder, launcher_pid, self._log, fork_server)
        self._resume = resume
        self._hub = FolderHub(
            Path.cwd(), run_folder, self._recorder.log, lambda: self.coordinator.run.is_folder_idle
        )
        self._hub.files.is_replaceable = self.job.engine.kind == "ray" or self.job.sends_workspace
        self._hub.shares_data = self.job.share_data is not False
        self._set_coordinator(after_model_loss, self._past_events)
        if self.job.script is not None:
            log = StoredEvents(run_folder / EVENTS_FILE, UNREPLAYED_KINDS)
            if self.job.agents.in_pool:
                self.coordinator.restore_agreements(log)
            else:  # The user may have changed the script before a resume, so it is checked anew.
                self.coordinator.restore_agreements(past_events or filter(is_log_version, log))
        else:
            self.coordinator.restore_agreements(past_events)
        self._is_terminated = False
        self._parameter_server = ServerProcess(
            run_folder, self._host.address.endpoint, launcher_pid, fork_server=fork_server
        )
        self._data_source = DataSourceProcess(run_folder, fork_server)
        self._connections = AgentConnections(
            self._control_server, self.coordinator.run, self._recorder.log
        )
        self._early_output = EarlyOutput()
        self._next_heartbeat_s = self._last_chunk_s = 0.0
        self._awake_s = time.monotonic()
        self.skipped_warning = ""  # why a newer checkpoint was skipped

    def _log(self, event: events.Record) -> None:
        self._recorder.log(event)

    def _set_coordinator(self, is_auto_resumed: bool, past_events: Iterable[Event]) -> None:
        resume = ResumeState(self._resume.files, self._resume.meta) if self._resume else None
        self.coordinator = create_coordinator(self.job, self._run_folder, resume, past_events)
        run = self.coordinator.run
        run.is_auto_resumed = is_auto_resumed
        meta = resume.meta if resume else {}
        run.restore_patience(self._run_folder, None if past_events else meta)
        counts_earlier = is_auto_resumed or past_events or self.job.agents.in_pool
        if counts_earlier and (earlier_s := earlier_training_s(self.job, self._run_folder)):
            run.trained.offset_s = earlier_s - run.elapsed_before_s
        run.own_agents = local_agent_names(self.job) if self.job.engine.kind == "local" else None
        run.staging_folder = self._run_folder.absolute() / STAGING_FOLDER
        if run.job.script is not None:
            run.sample_key = SampleKey.of_run(self._run_folder)
            if run.job.start_from is not None:
                run.start_files = read_first_weights(run.job, self._run_folder)
        run.source_files, run.shipped_files = self._offer.code, self._offer.shipped_code
        run.connect_files(self._hub.exchange, self._hub.outdated_files)

    def serve(self) -> int:
        """Run until the end, and return the exit code."""
        staging = cleared_staging_folder(self._run_folder, is_in_use=bool(self._past_events))
        with staging, self._recorder, closing(self):
            with wake_on_signals(self._on_signal) as wakeup_socket:
                if self._past_events:
                    self._take_over()
                else:
                    self._start_run()
                self._offer_files()
                self.coordinator.start(time.monotonic())
                while not self.coordinator.run.is_done:
                    self._control_server.wait(TICK_S, wakeup_socket)
                    drain(wakeup_socket)
                    self._handle_requests()
                    if self._project:
                        self._project.tick(self.coordinator, self._now_s())
                    self._receive_messages()
                    self._handle_exits()
                    self.coordinator.tick(self._now_s())
                    self._follow_drill()
                    self._send_heartbeats()
                    if self._hub.stale_read:
                        self.coordinator.run.fail(self._hub.stale_read)
                    self._flush()
                    self._update_backup()
                    self._hub.tick()
                self._recorder.await_space()
                self._finish_backup()
                self._await_script_exits(wakeup_socket)
                self._await_delivery_check()
                self._collect_script_files()
            return self._finish()

    def _now_s(self) -> float:
        """Return the time, and excuse the agents' silence while this process was not listening."""
        now_s = time.monotonic()
        if (pause_s := now_s - self._awake_s) > MIN_PAUSE_S:
            self.coordinator.run.membership.excuse_pause(pause_s, now_s)
        self._awake_s = now_s
        return now_s

    def _await_script_exits(self, wakeup_socket: socket.socket) -> None:
        """Wait for the threads and `atexit` handlers of the user's script, which may save files."""
        run = self.coordinator.run
        wait = ScriptExitWait(self._recorder.log, time.monotonic())
        if not run.shares_batches or run.is_model_lost or run.is_abandoned:
            return
        while True:
            running = sorted(filter(run.has_final_weights, self._agents.running_workers()))
            self._recorder.poll_requests()
            is_terminated = self._is_terminated and not run.has_sent_sigterm  # to a handler
            if wait.is_over(running, is_terminated, time.monotonic()):
                break
            mark_alive()
            select.select([wakeup_socket], [], [], TICK_S)
            drain(wakeup_socket)
        if running:
            run.has_script_finished = False
            run.stop_reason = run.stop_reason or INTERRUPTED
        report_late_output(run, self._run_folder, self._recorder.log)

    def _await_delivery_check(self) -> None:
        """Let the local agents compare the delivered model with their own before they are ended."""
        run = self.coordinator.run
        is_here = self.job.engine.kind == "local" and self.job.task is not None
        if not is_here or run.failure or run.stop_reason == INTERRUPTED:
            return
        deadline_s = time.monotonic() + CHECK_TIMEOUT_S
        is_separate = self.job.has_separate_tasks  # Each agent then has models of its own.
        while any(is_separate or run.has_final_weights(n) for n in self._agents.running_workers()):
            if self._recorder.is_interrupted or time.monotonic() > deadline_s:
                break
            mark_alive()
            time.sleep(TICK_S / 5)

    def _collect_script_files(self) -> None:
        run = self.coordinator.run
        main = "" if run.failure else run.main_agent
        # Agents that were dismissed after SIGTERM send their last files before they exit.
        if self._offer.written_files and (run.is_parked or not run.is_model_lost):
            is_final = run.has_script_finished
            self._hub.finish(
                lambda: "" if self._recorder.is_interrupted and not is_final else main,
                is_cut_short=not is_final and (bool(run.failure) or self._recorder.is_interrupted),
            )

    def _offer_files(self) -> None:
        broker = self._host.broker
        if self._project:
            self._project.serve(broker)
        if self._offer.written_files:
            self._hub.serve(broker)
        if self._offer.shares_samples:
            self._data_source.offer(self.job, broker)
        if self.job.script is not None:  # It may start again with real ranks.
            broker.provide(OWN_COPIES, CopyChecker(self.job, self._ranks_start_s).respond)
        models = self._host.offer_files(self._offer.models)
        if self.job.agents.remote and self.job.agents.local:  # This machine needs them anyway.
            models.prepare()

    def _ranks_start_s(self) -> float:
        """Return the Unix time at which the present ranks began, or 0 if there are none."""
        run = self.coordinator.run
        return run.attempt.began_unix_s if isinstance(run, RanksRun) and run.attempt else 0.0

    def _update_backup(self) -> None:
        run = self.coordinator.run
        if self._host.backup and run.has_begun:
            self._host.backup.tick(run.last_logged_round, run.is_ending)

    def _finish_backup(self) -> None:
        run = self.coordinator.run
        if self._host.backup and run.has_begun and not run.is_model_lost:
            self._recorder.log_written(wait=True)
            self._host.backup.finish()

    def _start_run(self) -> None:
        run = self.coordinator.run
        endpoint = self._host.address.endpoint
        start = _start_event(run, self._run_folder, endpoint, self._resume is not None)
        start.prepared_s = 0.0 if run.is_auto_resumed else command_age_s()
        if group_s := min(start.prepared_s, group_age_s()):
            start.group_s = group_s
        if self.job.agents.remote:
            start.offers = self._offer.describe()
        self._recorder.start(start, self._resume, self.skipped_warning)
        self._host.start_workers(self._agents)

    def _take_over(self) -> None:
        """Take over from a coordinator that died, whose processes still run."""
        self._recorder.log(events.CoordinatorReturned(state="returned", pid=os.getpid()))
        past = [event for event in self._past_events if "pid" in event]
        agent_pids = {e["member"]: e["pid"] for e in past if e["kind"] == "agent"}
        self._host.start_workers(self._agents, agent_pids)
        if server_pids := [e["pid"] for e in past if e["kind"] == "server"]:
            self._parameter_server.adopt(server_pids[-1])

    def _on_signal(self, number: int) -> None:
        if number == signal.SIGTERM:
            if not self._recorder.is_interrupted:  # After Ctrl-C, a request precedes the signal.
                self._is_terminated = not take_request(self._run_folder, "stop")
            self._recorder.is_interrupted = True  # the signal may have arrived during a decision
            return
        self.close()  # stop at once, without saving the state
        self._recorder.close()
        clear_staging_folder(self._run_folder)
        os._exit(EXIT_INTERRUPTED)

    def watch_launcher(self, launcher_pid: int) -> None:
        """Exit without saving if the user's command is killed and saving stalls."""
        end = partial(signal.raise_signal, signal.SIGINT)
        ProcessWatchdog(launcher_pid, SAVE_TIMEOUT_S, self._last_saving_s, end).start()

    def _last_saving_s(self) -> float:
        """Return when a checkpoint was last being received or written."""
        is_saving = self._recorder.is_saving or is_staging(self._run_folder, SAVE_TIMEOUT_S)
        return time.monotonic() if is_saving else max(self._last_chunk_s, self._hub.last_sending_s)

    def _handle_requests(self) -> None:
        """Pass on a request to save or to stop, which takes effect at the end of the round."""
        recorder = self._recorder
        run = self.coordinator.run
        recorder.poll_requests()
        if recorder.is_save_requested:
            run.is_save_requested = True
            recorder.is_save_requested = False
        if recorder.is_interrupted and not run.stop_reason:
            run.is_terminated = self._is_terminated
            self.coordinator.stop(INTERRUPTED)

    def close(self) -> None:
        """End the processes that this one has started, and close its sockets."""
        self._host.end_workers()
        self._put_back_files()
        self._parameter_server.close()
        self._host.close()
        self._data_source.close()

    def _put_back_files(self) -> None:
        """Undo the deletions of a restarted script that was killed during its set-up."""
        kept = self._run_folder / KEPT_FOLDER
        with suppress(OSError):
            for root in (*kept.iterdir(), kept):  # With shared batches, each agent has a folder.
                for text in settle_kept_files(root, Path.cwd()):
                    print(f"{WARNING_PREFIX}{text}", file=sys.stderr)
            self._hub.files.reclaim()

    def _receive_messages(self) -> None:
        for name, message in self._connections.receive():
            if isinstance(message, StateChunk | FileOffer):
                self._last_chunk_s = time.monotonic()
            if isinstance(message, BadMessage):
                self.coordinator.reject(name, str(message), self._now_s())
            elif isinstance(message, Relaunch):
                self._relaunch(name, message)
            else:
                self.coordinator.receive(name, message, self._now_s())
            self._flush()

    def _relaunch(self, name: str, request: Relaunch) -> None:
        """Start the script again on all agents, under the coordinator that its mode needs."""
        run = self.coordinator.run
        if self.job.script is None or request.earlier != self.job.script.launcher:
            return
        if not run.can_relaunch:
            reason = f"{request.reason} The other agents have already trained without that."
            self.coordinator.reject(name, reason, time.monotonic())
            return
        self.job = self.job.with_launcher(request.launcher)
        if request.is_alone:
            self.job = self.job.model_copy(update={"ranks": 1})
        write_job_file(self._run_folder, dump_job(self.job))
        self._recorder.log(relaunch_event(self.job, request))
        self._set_coordinator(run.is_auto_resumed, ())
        self._connections.relaunch(self.coordinator.run)
        self._early_output.restart()
        self.coordinator.start(time.monotonic())

    def _handle_exits(self) -> None:
        self._maintain_server()
        for ended in self._host.poll(time.monotonic()):
            # An earlier coordinator may have restarted the agent without logging its process.
            member = self._past_events and self.coordinator.run.membership.members.get(ended.name)
            if member and self._agents.adopt_namesake(ended.name, member.hello.pid):
                continue
            if ended.start_failure and not self.coordinator.run.has_begun:
                self.coordinator.run.fail(ended.start_failure)
            if not ended.has_started:  # The run has already reported the loss of this agent.
                text = f"{ended.name} {ended.reason}. The next attempt is in {ended.pause_s:g} s."
                self._recorder.warn(text)
            self.coordinator.handle_loss(ended.name, ended.reason, self._now_s())
        for name, (reason, since_s) in list(self._agents.unreachable.items()):
            if self.coordinator.confirm_loss(name, reason, since_s, self._now_s()):
                del self._agents.unreachable[name]
        if failure := self._agents.check(self.coordinator.run.has_begun):
            self.coordinator.run.fail(failure)

    def _maintain_server(self) -> None:
        """Keep a parameter server running as long as the strategy uses one."""
        run = self.coordinator.run
        if (exit_code := self._parameter_server.take_exit_code()) is not None:
            reason = f"{describe_exit(exit_code)}; see {SERVER}.log"
            self.coordinator.handle_loss(SERVER, reason, time.monotonic())
            if run.num_committed_samples > self._parameter_server.samples_at_exit:
                self._parameter_server.samples_at_exit = run.num_committed_samples
                self._parameter_server.starts.record_progress()
            if not self._parameter_server.starts.record_exit(time.monotonic()):
                run.fail(
                    "The parameter server failed several times in a row. Its last exit was: "
                    f"{reason}."
                )
        is_needed = run.membership.server.is_used and not (run.is_done or run.is_ending)
        if is_needed and self._parameter_server.popen is None:
            self._parameter_server.start()

    def _follow_drill(self) -> None:
        run = self.coordinator.run
        if self.job.drill is None or not run.has_begun:
            return
        fraction = None
        if run.limits.expected or run.limits.until.keys() & BUDGET_KEYS:
            fraction = run.limits.shown_fraction(run.done()) or 0.0
        if run.is_done:
            self._host.end_training()
        else:
            self._host.follow_progress(fraction, time.monotonic())

    def _send_heartbeats(self) -> None:
        """Send heartbeats, check which processes are active, and trim their logs."""
        if time.monotonic() >= self._next_heartbeat_s:
            self._next_heartbeat_s = time.monotonic() + HEARTBEAT_S
            mark_alive()
            trim_logs(self._run_folder)
            if is_staging(self._run_folder, SAVE_TIMEOUT_S):
                self.coordinator.run.last_saving_s = time.monotonic()
            server = {SERVER} if self._parameter_server.is_active() else set()
            active = self._agents.active_workers() | server
            self.coordinator.run.membership.record_signs_of_life(active, time.monotonic())
            self._connections.send_to_all(Heartbeat())
            # A broken connection may have lost the message.
            for name, message in self.coordinator.run.membership.unacknowledged():
                self._connections.send(name, message)

    def _flush(self) -> None:
        """Write the coordinator's events and checkpoints, and send its messages."""
        run = self.coordinator.run
        if run.can_relaunch:
            self._early_output.remove_repeats(run.outbox)
        self._recorder.record(run.outbox)
        for kind, fields in run.outbox.events:
            if kind == "agent" and fields["state"] == "ready":
                self._agents.apply_throttle(fields["member"])
        if run.has_begun and not run.membership.missing and not run.is_ending:
            self._agents.ensure_spares()
        if run.membership.server.hello is not None:
            self._control_server.port_forwarder.forward_to_server(
                run.membership.server.hello.endpoint
            )
        for name, message in run.outbox.messages:
            self._connections.send(name, message)
            if isinstance(message, Stop) and message.is_mismatch:
                self._hub.expel(name)
        for name in run.outbox.evicted:
            self._connections.forget(name)
            if name == SERVER:
                self._parameter_server.kill()
            else:
                self._host.kill(name)
        run.outbox.clear()

    def _finish(self) -> int:
        run = self.coordinator.run
        recorder = self._recorder
        self._flush()
        if self.job.script:  # The agent of a task ends by itself if it misses something.
            is_done = not (run.failure or run.stop_reason)
            members = run.membership.members  # Agents with shared batches have left by now.
            self._agents.check_results(
                lambda name: is_done and (name in members or run.has_final_weights(name))
            )
            if is_done and self._project:
                run.failure = printable(self._project.offer.missed_result())
        if self._agents.fatal_error:  # Any other failure is probably its consequence.
            run.failure = self._agents.fatal_error
            run.is_model_lost = False
        saved = recorder.newest_checkpoint()
        in_pool = self.job.agents.in_pool
        if run.is_model_lost and (run.has_begun or in_pool) and not run.stop_reason:
            origin = saved.name if saved else "its start"
            text = f"{run.failure.removesuffix('.')}. The run continues from {origin}."
            if run.is_restart_planned:
                recorder.log(events.Note(text=text))
            else:
                recorder.warn(text)
            self._host.keeps_keys = True
            return EXIT_PARKED if run.is_parked else EXIT_MODEL_LOST
        if run.is_model_lost and in_pool and run.stop_reason == INTERRUPTED:
            run.failure = ""  # The pool resumes the run from its last checkpoint.
        if run.stop_reason == INTERRUPTED and run.has_script_finished:
            run.stop_reason = ""  # A resume would repeat its closing code.
        has_ended = bool(run.script_end_reason)
        has_begun = run.has_begun or run.is_auto_resumed or self._past_events or has_ended
        is_refused = bool(run.failure) and not has_begun
        results = None if is_refused else self._summary()
        if results and self._hub.notes:
            notes = () if results.notes is events.OPTIONAL else results.notes
            results.notes = [*notes, *self._hub.notes[-MAX_FILE_NOTES:]]
        if self._hub.failure and (run.failure or run.stop_reason == INTERRUPTED):
            if self._hub.failure != run.failure:
                recorder.warn(self._hub.failure)
        elif self._hub.failure:
            recorder.log(events.Error(text=self._hub.failure))
            run.failure = self._hub.failure
        end = recorder.finish(run.stop_reason or run.reached_limit(), results, run.failure)
        if end.exit_code == EXIT_FAILED:
            print(printable(end.summary["error"]), file=sys.stderr)
            if run.failure_traceback:
                print(run.failure_traceback, file=sys.stderr)
        return EXIT_REFUSED if is_refused else end.exit_code

    def _summary(self) -> events.Summary:
        """Return the coordinator's results, with the figures that only the event log has."""
        run = self.coordinator.run
        results = self.coordinator.summary()
        if run.has_transfer_graph:
            from coterie.monitor.knowledge_report import save_graph

            save_graph(self._run_folder)
        if not run.logs_samples:
            return results
        stored = StoredEvents(self._run_folder / EVENTS_FILE, UNAUDITED_KINDS)
        counts = audit(chain(stored, self._recorder.unwritten_events()))
        if self.job.script is None:  # A script's own code between the steps is not timed.
            account = TimeAccount(StoredEvents(self._run_folder / EVENTS_FILE, UNREAD_KINDS))
            # A throttled agent would have no more than its quota if it trained alone.
            account.add_gain(results, {} if self.job.agents.speeds else self._connections.devices)
        return replace(results, samples_lost=counts.num_lost, samples_repeated=counts.num_repeated)


def _open_project(job: Job, run_folder: Path) -> ProjectService | None:
    if not job.sends_workspace:
        return None
    from coterie.launch.processes.project_service import ProjectService

    return ProjectService(job, run_folder)


def create_coordinator(
    job: Job, run_folder: Path, resume: ResumeState | None, past_events: Iterable[Event]
) -> Coordinator | SeparateCoordinator | RanksCoordinator:
    """Create the coordinator for one model, for separate tasks or for real ranks."""
    num_agents = job.agents.num_requested
    assert num_agents is not None
    if not (isinstance(job.task, SeparateSpec) or job.has_real_ranks):
        coordinator = Coordinator(job, num_agents, resume, past_events)
        if job.task is not None:
            best = best_metric_of(job.best, job.task.scores)
            coordinator.run.results.best_value = known_value(run_folder, best)
        return coordinator
    if past_events and (saved := checkpoint.newest_checkpoint(run_folder)):
        newest_checkpoint = checkpoint.load(saved)  # for agents that died with the coordinator
        resume = ResumeState(newest_checkpoint.files, newest_checkpoint.meta)
    if not job.has_real_ranks:
        from coterie.separate.coordinator.coordinator import SeparateCoordinator

        return SeparateCoordinator(job, num_agents, resume, past_events)

    from coterie.scripts.ranks.coordinator.coordinator import RanksCoordinator

    ranks = RanksCoordinator(job, num_agents, resume, past_events)
    ranks.run.first_step_unix_s = first_step_s(run_folder)
    ranks.run.is_resumed |= ranks.run.first_step_unix_s is not None
    return ranks


def create_agents(
    job: Job, run_folder: Path, launcher_pid: int, log: events.Log, fork_server: ForkServer | None
) -> WorkerSupervisor:
    """Create the supervisor of a job's agents, on this machine or on a Ray cluster."""
    if job.engine.kind == "ray":
        from coterie.cluster.host.ray_workers import RayWorkers

        return RayWorkers(run_folder, log)
    return LocalAgents.of_job(job, run_folder, launcher_pid, fork_server)


def name_script_logs(job: Job, run_folder: Path) -> str:
    """Say where the scripts of all agents but the first print, or return ""."""
    is_local = job.script is not None and job.engine.kind == "local"
    if not (others := local_agent_names(job)[1:] if is_local else []):
        return ""
    logs = " to ".join(dict.fromkeys(f"{name}.log" for name in (others[0], others[-1])))
    return f"the other agents print to {run_folder / logs}"


def _start_event(run: BaseRun, run_folder: Path, endpoint: str, has_checkpoint: bool) -> events.Run:
    event = events.Run(
        agents=run.num_agents,
        batch=run.job.batch if run.job.script is None else None,  # its loader chooses it
        strategy=run.job.strategy,
        until=run.job.until,
        endpoint=endpoint,
        cores=granted_cores(),
        memory_bytes=memory_available_bytes(),
        logs=name_script_logs(run.job, run_folder),
    )
    if run.is_auto_resumed and not has_checkpoint:
        event.resumed_from = "its start"
        event.resumed_round = 0
    return event


def main(
    run_folder: str,
    launcher_pid: str,
    resume: str = "",
    restart_mode: str = "",
    fork_server: str = "",
) -> int:
    """Run the coordinator of a run, and return its exit code.

    `restart_mode` is "take over" after another coordinator has died. It is "restart" after all
    agents that held the model were lost, and the run then continues from its last checkpoint.
    """
    share_lock(Path(run_folder))
    fork_by_default()
    die_with_parent(int(launcher_pid), signal.SIGTERM)  # this signal saves the state first
    process = None
    try:
        has_checkpoint = resume and not resumes_without_checkpoint(Path(resume))
        start_checkpoint, skipped_warning = (
            checkpoint.load_resumable(Path(resume)) if has_checkpoint else (None, "")
        )
        log = Path(run_folder) / EVENTS_FILE
        past_events = StoredEvents(log, UNREPLAYED_KINDS) if restart_mode else ()
        process = CoordinatorProcess(
            Path(run_folder),
            int(launcher_pid),
            start_checkpoint,
            past_events,
            after_model_loss=restart_mode == "restart",
            fork_server=ForkServer.from_argument(fork_server) if fork_server else None,
        )
        process.skipped_warning = skipped_warning
        process.watch_launcher(int(launcher_pid))
        return process.serve()
    except CoterieError as error:
        print(error, file=sys.stderr)
        has_begun = restart_mode or (process and process.coordinator.run.has_begun)
        return EXIT_FAILED if has_begun else EXIT_REFUSED


def run_as_process() -> NoReturn:
    """Run the coordinator with this process's arguments, and exit."""
    announce_own_exit()
    allow_imports_from_working_folder()
    receive_signals()
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    gc.freeze()  # Collecting the imported modules would delay the exit.
    sys.exit(main(*sys.argv[1:]))


if __name__ == "__main__":
    run_as_process()
