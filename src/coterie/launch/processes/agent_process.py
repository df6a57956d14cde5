"""An agent process: it joins a run, builds the task, and carries out the coordinator's orders."""

from __future__ import annotations

import atexit
import json
import os
import sys
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import psutil
import torch

from coterie.cluster.back_off import BackOff
from coterie.cluster.received.from_pretrained import inherit_backup_models
from coterie.cluster.received.run_files import RunFiles
from coterie.cluster.transport.connection.locator import Locator
from coterie.cluster.transport.control.channel import (
    CONNECT_TIMEOUT_S,
    ControlClient,
    make_identity,
)
from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.control.messages import (
    Goodbye,
    Hello,
    JobRefused,
    LeaveRequest,
    StateChunk,
    Welcome,
)
from coterie.cluster.transport.control.sample_key import SampleKey
from coterie.cluster.transport.data.kafka import KafkaTopic
from coterie.cluster.transport.data.relay import ServerTransport
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.workspaces.guard import guard_missing_files
from coterie.cluster.workspaces.inside import Location, observe_job
from coterie.cluster.workspaces.node_workspace import node_location, observe_on_node
from coterie.config.data_paths import paths_outside_root
from coterie.config.hidden_secrets import hide_secrets
from coterie.config.job import Job, load_job, parse_job
from coterie.config.knowledge import KnowledgeSettings
from coterie.config.user_code import check_same_code, remove_sources, write_sources
from coterie.errors import (
    EXIT_FAILED,
    EXIT_REFUSED,
    EXIT_TERMINATED,
    CoterieError,
    JobError,
    JoinError,
    TrainingError,
    quoted,
)
from coterie.launch.processes.agent_presence import AgentPresence
from coterie.launch.processes.full_disk import is_disk_full, wait_for_space
from coterie.launch.processes.gpu_checking_client import GpuCheckingClient
from coterie.launch.start.early_imports import import_workload, workload_of
from coterie.machine.compute.gpu_health import exit_if_gpu_is_broken
from coterie.machine.compute.memory_limit import own_limit_bytes
from coterie.machine.compute.torch_device import best_device
from coterie.machine.dependencies.torch_import import rare_collections, reuse_freed_memory
from coterie.machine.files.open_files import flush_open_files
from coterie.machine.host.keep_awake import keep_awake
from coterie.machine.host.lent_agents import OWN_MACHINE_VARIABLE
from coterie.machine.host.pod import report_termination
from coterie.machine.limits.cpu_quota import make_cores_reader
from coterie.machine.limits.input_workers import limit_input_workers
from coterie.machine.limits.resources import granted_cores
from coterie.machine.network.addresses import address_towards, format_host_port
from coterie.machine.processes.parent_process import ProcessWatchdog
from coterie.machine.processes.start_method import fork_by_default
from coterie.rounds.agents.group.recovery import Stopped
from coterie.rounds.agents.group.worker import Worker
from coterie.rounds.agents.profiling.quick_start import StepProfiler
from coterie.rounds.agents.runtime.executor import AgentEffectExecutor, AgentTransports, run_effects
from coterie.rounds.agents.runtime.file_sender import FileSender
from coterie.rounds.agents.runtime.preemption import (
    before_leaving,
    leave_on_sigterm,
    only_note_sigterm,
    was_terminated,
)
from coterie.rounds.agents.runtime.raised_error import (
    AgentFailed,
    AgentRefused,
    describe_raised,
    errors_on_screen,
)
from coterie.rounds.agents.runtime.round_gate import RoundGate
from coterie.rounds.agents.shared_data import Execute, data_access
from coterie.rounds.agents.welcome import (
    describe_work,
    make_hello,
    may_connect_to_peers,
    receive_welcome,
)
from coterie.runs.folder.parent import START_FILES
from coterie.runs.folder.written_files import WORKSPACE_VARIABLE
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log.event_text import describe_reason, printable
from coterie.scripts.files.agent_folder import AgentFolder
from coterie.scripts.ranks.agent import RankAgent, RankHosting
from coterie.scripts.ranks.contract import RunAccess
from coterie.scripts.relaunch import JoinCommand, Relauncher, exit_for_relaunch
from coterie.scripts.suspension import prepare_suspension, terminate_script
from coterie.scripts.user_loop.group_agent import ScriptContext
from coterie.scripts.user_loop.main_module import become_script
from coterie.scripts.user_loop.script import run_script
from coterie.separate.agents.agent import SeparateAgent
from coterie.separate.agents.update_store import RemoteUpdateStore, TopicUpdateStore, UpdateRouting
from coterie.serving.loading.delivery import check_delivery
from coterie.split.run.whole_model import check_memory_limit
from coterie.tasks.building.allowed_calls import EVERY_MODULE, check_calls, check_entry_points
from coterie.tasks.datasets.passes import seeded_rng
from coterie.tasks.sharing.loading import collecting_loaded, contents_by_key, is_remote_agent
from coterie.tracebacks import traceback_of
from coterie.training.job_setup import setup_from_job
from coterie.training.learner import ModelLearner
from coterie.training.random_state import repeatable

NUM_SCRIPT_FAILURES = 5  # A new process forgets its failures, so it always waits as after these.
SERVING = "serving"  # the kind of job with which a host welcomes its replicas or stages
UNFINISHED = (INTERRUPTED, LeaveRequest.REASON)  # The agent then has no time to check its model.


@dataclass(frozen=True)
class JoinSettings:
    """The settings for joining a run: the coordinator's address and key, and the local code."""

    endpoint: str
    key: Path | JoinKey
    root: Path = Path()  # it may differ from the coordinator's
    watch: ProcessWatchdog = field(default_factory=lambda: ProcessWatchdog(0))
    accepts_code: bool = False  # whether to run the code that the run ships instead
    # The local modules that the run may name in addition to that code.
    allowed_modules: tuple[str, ...] = (EVERY_MODULE,)
    is_preemptible: bool = False  # whether it handles SIGTERM, which needs the main thread
    files: RunFiles | None = None
    command: JoinCommand | None = None  # with which the agent replaces its process
    entry_points: tuple[str, ...] = ()  # If given, the run may start no other files below `root`.

    @property
    def forwarder_endpoint(self) -> str:
        """The address through which the agent reaches the server, or "" on the coordinator's
        machine.

        >>> JoinSettings("h:1", Path("join.key")).forwarder_endpoint
        'h:1'
        >>> JoinSettings("h:1", Path("join.key"), watch=ProcessWatchdog(7)).forwarder_endpoint
        ''
        """
        return "" if self.watch.pid else self.endpoint


@dataclass(frozen=True)
class _Joined:
    """What an agent has once the coordinator has admitted it."""

    hello: Hello
    key: JoinKey
    files: dict[str, bytes]  # of the checkpoint to resume from
    client: ControlClient
    transports: AgentTransports
    relauncher: Relauncher
    welcome: Welcome

    @property
    def folder(self) -> AgentFolder:
        """The shared folder of the job's script."""
        forwarder = self.transports.forwarder_endpoint
        connect = partial(FetchClient, forwarder, self.key, self.hello.name) if forwarder else None
        withholds_data = self.welcome.job.get("share_data") is False
        return AgentFolder(self.transports.file_sender.staging_folder, connect, withholds_data)


def join_run(
    name: str,
    settings: JoinSettings,
    rest_s: Callable[[float], float],
    learner: ModelLearner | None = None,
) -> str:
    """Take part in a run until it ends, and return the reason why it ended.

    If the run restarts from a checkpoint, or this machine's disk was full, this agent joins again
    as a new one.

    Args:
        name: The agent's name.
        settings: How to reach the coordinator and where to find the code.
        rest_s: Returns how long to pause after some seconds of computing. This throttles the agent
            where cgroups are not available.
        learner: A learner that was built in advance, to save time.

    Raises:
        JoinError: If the coordinator does not admit the agent.
    """
    # The parent process also starts the coordinator, and the watchdog notices if it ends.
    timeout_s = None if settings.watch.pid else CONNECT_TIMEOUT_S
    back_off = BackOff()
    while True:
        try:
            reason, should_rejoin = _join_once(name, settings, rest_s, learner, timeout_s)
            if not should_rejoin:
                return reason
        except (CoterieError, OSError) as error:
            if not (settings.forwarder_endpoint and is_disk_full(error)) or was_terminated():
                raise
            wait_for_space(error, back_off)
        learner = timeout_s = None  # another coordinator may be about to start


def _join_once(
    name: str,
    settings: JoinSettings,
    rest_s: Callable[[float], float],
    learner: ModelLearner | None,
    timeout_s: float | None,
) -> tuple[str, bool]:
    """Take part once, and return why that ended and whether to join again."""
    _check_byte_order(sys.byteorder)
    key = settings.key if isinstance(settings.key, JoinKey) else JoinKey.read(settings.key)
    endpoint = settings.endpoint
    forwarder = settings.forwarder_endpoint
    client = _connect(name, key, settings)
    transports = None
    try:
        address = address_towards(client.endpoint)  # the only one that the agent listens on
        transports = AgentTransports(address, key, name, client.inbox, forwarder)
        hello = make_hello(name, format_host_port(address, 0), best_device())  # not yet listening
        if hello.device == "cpu":
            exit_if_gpu_is_broken("PyTorch finds no GPU")
        welcome = receive_welcome(client, hello, endpoint, timeout_s)
        print(f"joined the run at {endpoint} as {name}", flush=True)
        if welcome.job.get("kind") == SERVING:
            return _work_for_calls(name, key, settings, welcome, client)
        files = _receive_files(client, welcome.num_files)
        root = _accept(settings, welcome, client, is_training=True, can_receive=bool(forwarder))
        job = {**welcome.job, "root": str(root.resolve())}
        if forwarder and job.get("script") and parse_job(job).sends_workspace:
            _check_workspace(endpoint, key)
        if job.get("script") and (location := Location.current() or node_location()):
            job["script"] = job["script"] | {
                "args": [*map(location.relocate, job["script"]["args"])]
            }
        if welcome.staging_folder and not forwarder:  # A remote run may not name a folder here.
            transports.file_sender.staging_folder = Path(welcome.staging_folder)
        restart = partial(_restart, settings, welcome, root)
        relauncher = Relauncher(client, restart)
        joined = _Joined(hello, key, files, client, transports, relauncher, welcome)
        with keep_awake(lambda: client.is_connected):
            if job.get("script") and (parsed := parse_job(job)).has_real_ranks:
                return _host_ranks(parsed, joined, forwarder, rest_s), False
            return _train(job, joined, settings, rest_s, learner)
    except (JoinError, OSError) as error:
        if client.should_rejoin:
            return client.stop_reason, True
        client.send(Goodbye(reason=quoted(error)))
        raise
    finally:
        if transports is not None:
            transports.file_sender.close()
            transports.close()
        client.close()


def _check_workspace(endpoint: str, key: JoinKey) -> None:
    """Refuse to run a script without its inputs, if the run's response about them was lost."""
    if not (node_location() or Locator.of(endpoint, key).has_workspace):
        raise JoinError("This machine has not learned which files the script needs. Join again.")


def _work_for_calls(
    name: str, key: JoinKey, settings: JoinSettings, welcome: Welcome, client: ControlClient
) -> tuple[str, bool]:
    """Be a replica or a stage, and return why that ended and whether to join again."""
    from coterie.cluster.host.local_stages import AgentStart
    from coterie.cluster.transport.data.calls import ServerLost
    from coterie.launch.processes.stage_agent import run_stage_agent

    offer = welcome.job
    is_training = bool(welcome.job.get("trains"))
    root = _accept(settings, welcome.model_copy(update={"job": offer["run"]}), client, is_training)
    if settings.is_preemptible:
        only_note_sigterm()
    client.close()  # The host knows this agent by its other connection.
    start = AgentStart(offer, key, root, settings.endpoint, forwarder=settings.endpoint)
    try:
        should_rejoin = run_stage_agent(name, start)
    except ServerLost as error:
        raise AgentFailed(str(error)) from None
    owner = "coordinator" if is_training else "server"
    reason = _print_reason(f"the {owner} has {'restarted' if should_rejoin else 'ended'}")
    if should_rejoin:  # A new process holds neither the earlier code nor its memory.
        _restart(settings, welcome, root)
    return reason, should_rejoin


def _connect(name: str, key: JoinKey, settings: JoinSettings) -> ControlClient:
    client = GpuCheckingClient(settings.endpoint, key, make_identity(name))
    settings.watch.last_contact_s = lambda: client.last_received_s
    process = psutil.Process()
    client.memory_bytes = lambda: process.memory_info().rss
    if settings.is_preemptible:
        leave_on_sigterm(client)
    return client


def _restart(settings: JoinSettings, welcome: Welcome, root: Path) -> None:
    if welcome.staging_folder and not settings.forwarder_endpoint:
        exit_for_relaunch()
    if settings.command is not None:
        if root != settings.root:
            remove_sources(welcome.source_files, root)
        settings.command.run_again()


def _host_ranks(job: Job, joined: _Joined, forwarder: str, rest_s: Callable[[float], float]) -> str:
    print(describe_work(job), flush=True)
    access = RunAccess(forwarder, joined.key.text(), joined.hello.name) if forwarder else None
    staging_folder = joined.transports.file_sender.staging_folder
    with errors_on_screen(joined.client.send), joined.folder.for_ranks() as folder:
        hosting = RankHosting(job, joined.hello, rest_s(1.0), staging_folder, access, *folder)
        stop = RankAgent(hosting, joined.client).run()
    joined.relauncher.follow()
    return _checked_end(joined.client, stop.reason)


def _train(
    job: dict[str, Any],
    joined: _Joined,
    settings: JoinSettings,
    rest_s: Callable[[float], float],
    learner: ModelLearner | None,
) -> tuple[str, bool]:
    name = joined.hello.name
    client = joined.client
    forwarder = settings.forwarder_endpoint
    joined.transports.file_sender.serve(client, name)
    with closing(AgentPresence(client, joined.transports)) as presence:
        executor = presence.watching(AgentEffectExecutor(name, client, joined.transports, rest_s))
        connect = partial(FetchClient, settings.endpoint, joined.key, name)
        data = data_access(job, name, client, connect, executor, _may_read_data(settings, job))
        has_data = not forwarder or OWN_MACHINE_VARIABLE in os.environ
        with errors_on_screen(client.send), nullcontext(executor) if has_data else data as execute:
            return _run_job(job, joined, execute, learner, _own_run_folder(settings))


def _own_run_folder(settings: JoinSettings) -> Path | None:
    """Return the run folder, which holds the key, if the run has started this agent beside it."""
    is_own = not settings.forwarder_endpoint
    return settings.key.parent if is_own and isinstance(settings.key, Path) else None


def _run_job(
    fields: dict[str, Any],
    joined: _Joined,
    execute: Execute,
    learner: ModelLearner | None,
    checked_run: Path | None,
) -> tuple[str, bool]:
    hello = joined.hello
    start_files = [data for name, data in joined.files.items() if name.startswith(START_FILES)]
    files = {name: data for name, data in joined.files.items() if not name.startswith(START_FILES)}
    client = joined.client
    transports = joined.transports
    sender = transports.file_sender
    try:
        job = parse_job(fields)
        print(describe_work(job), flush=True)
        if may_connect_to_peers(job):
            transports.encrypts = job.encrypt
            hello = hello.model_copy(update={"endpoint": transports.p2p_transport.contact})
            client.send(hello)
        if job.script is not None:
            context = ScriptContext(
                hello, job, files, execute, client.send, lambda: client.disconnect_reason, sender
            )
            watch = partial(joined.folder.watch_script, is_resumed=bool(files), name=hello.name)
            context = replace(context, watch_files=watch, note_progress=client.note_progress)
            context = replace(context, terminate=partial(terminate_script, client))
            gate = RoundGate(client.send, client.intercept)
            client.intercept = gate.intercept
            context = replace(context, may_begin_round=gate.may_begin)
            context = replace(context, start_files=start_files)
            if key := joined.welcome.sample_key:
                context = replace(context, sample_key=SampleKey(*key))
            if joined.welcome.may_retry:
                context = replace(context, retry=joined.relauncher.retry)
            return _run_script(context, joined.relauncher), False
        if job.has_separate_tasks:
            reason = run_separate_agent(job, hello, transports, execute, checked_run)
            return _checked_end(client, reason), False
        worker = _make_worker(learner or _build_learner(job), hello, files, sender, client)
    except AgentFailed, AgentRefused:
        raise
    except CoterieError as error:
        return _refuse(client, error), False
    except Exception as error:  # raised by the user's code while the task is built
        client.send(message := describe_raised(error))
        print(hide_secrets(message.traceback), file=sys.stderr)
        raise AgentFailed(message.reason) from None
    worker.profile_steps = StepProfiler(job, hello)
    client.send(worker.learner.ready())
    with repeatable(job.deterministic):
        reason = run_effects(worker.run_loop(), execute)
    if worker.raised_reason:
        raise AgentFailed(worker.raised_reason)
    if worker.failure is not None and is_disk_full(worker.failure):
        raise worker.failure
    reason = _checked_end(client, reason)
    if checked_run and reason not in UNFINISHED and not (worker.should_rejoin or worker.failure):
        check_delivery(checked_run, worker.learner.task, worker.learner.model)
    return reason, worker.should_rejoin


def _refuse(client: ControlClient, error: CoterieError) -> str:
    client.send(JobRefused(reason=str(error), traceback=traceback_of(error)))
    has_joined = is_remote_agent() or OWN_MACHINE_VARIABLE in os.environ
    if has_joined and not isinstance(error, Stopped):
        raise AgentRefused(str(error)) from None
    return _print_reason(str(error))


def _run_script(context: ScriptContext, relauncher: Relauncher) -> str:
    script = context.job.script
    assert script is not None
    become_script(Path(context.job.root, script.path), script.args)  # also for its exit handlers
    if context.job.is_queued_script:
        prepare_suspension(relauncher.client.dismissed)
        before_leaving.append(relauncher.client.close)  # It sends the script's last messages.
    try:
        reason = run_script(replace(context, relaunch=relauncher.request))
        if relauncher.client.mismatch:
            raise AgentRefused(relauncher.client.mismatch)
        return _print_reason(reason)
    except (CoterieError, OSError) as error:
        if is_remote_agent() and is_disk_full(error) and not was_terminated():
            relauncher.client.close()  # A script can start again only in a new process.
            wait_for_space(error, BackOff(NUM_SCRIPT_FAILURES))
            relauncher.restart()
        raise
    finally:
        flush_open_files()  # The garbage collector may close a file before its buffer.
        relauncher.follow()


def _checked_end(client: ControlClient, reason: str) -> str:
    """Print and return why the run ended, or raise if this agent was left out or cut off."""
    if client.mismatch:
        raise AgentRefused(client.mismatch)
    if client.disconnect_reason:
        raise AgentFailed(client.disconnect_reason)
    return _print_reason(reason)


def _make_worker(
    learner: ModelLearner,
    hello: Hello,
    files: dict[str, bytes],
    sender: FileSender,
    client: ControlClient,
) -> Worker:
    get_granted_cores = make_cores_reader(hello.device)
    worker = Worker(
        hello.name,
        learner,
        hello=hello,
        get_granted_cores=get_granted_cores,
        get_waiting_orders=client.inbox.waiting,
        times_input=True,
        file_sender=sender,
    )
    if files:
        worker.resume(files)
    return worker


def _print_reason(reason: str) -> str:
    """Print the reason before anything is closed, since an agent may be killed once it leaves."""
    if (text := describe_reason(reason)) != reason:
        text = f"the run has {text}"
    print(printable(hide_secrets(text)), flush=True)
    return reason


def _check_byte_order(byte_order: str) -> None:
    if byte_order != "little":
        raise JoinError(
            "This machine is big-endian, but agents exchange numbers in little-endian order. "
            "Leave it out of the run."
        )


def _accept(
    settings: JoinSettings,
    welcome: Welcome,
    client: ControlClient,
    is_training: bool,
    can_receive: bool = False,
) -> Path:
    """Check the job, start its backup if this machine keeps it, and return the code's folder."""
    root = _code_folder(settings, welcome, client, can_receive)
    if settings.files is not None and is_training:
        shipped = welcome.source_files if settings.accepts_code else {}
        settings.files.keep_backup({**welcome.job, "root": str(root.resolve())}, shipped)
    return root


def _may_read_data(settings: JoinSettings, job: dict[str, Any]) -> bool:
    """Return whether the job's data paths may be opened on this machine."""
    trusts_run = settings.accepts_code or EVERY_MODULE in settings.allowed_modules
    return trusts_run or not paths_outside_root(parse_job(job), settings.allowed_modules)


def _code_folder(
    settings: JoinSettings, welcome: Welcome, client: ControlClient, can_receive: bool = False
) -> Path:
    """Return the folder of the run's code: the verified local one, or a shipped copy."""
    try:
        if not settings.accepts_code:
            check_same_code(settings.root, welcome.code_digests)
            # A served Hugging Face folder has no job, and so it names no code.
            if welcome.job and EVERY_MODULE not in settings.allowed_modules:
                job = parse_job({**welcome.job, "root": str(settings.root.resolve())})
                check_entry_points(job, settings.entry_points)
                receives_data = can_receive and bool(job.share_data)
                check_calls(job, welcome.code_digests, settings.allowed_modules, receives_data)
            return settings.root
        if not (welcome.code_digests or welcome.source_files):  # A built-in task has no code.
            return settings.root
        if WORKSPACE_VARIABLE in os.environ or node_location():
            return settings.root
        return _shipped_copy(frozenset(welcome.source_files.items()))
    except JobError as error:
        client.send(Goodbye(reason=str(error)))
        raise


@cache
def _shipped_copy(sources: frozenset[tuple[str, str]]) -> Path:
    """Write the code only once, because an agent that joins again has already imported it."""
    folder = Path(tempfile.mkdtemp(prefix="coterie-"))
    atexit.register(remove_sources, dict(sources), folder)
    write_sources(dict(sources), folder)
    return folder


def _receive_files(client: ControlClient, num_files: int) -> dict[str, bytes]:
    """Receive the files of the checkpoint to resume from."""
    assembly = FileAssembler()
    while len(assembly.files) < num_files:
        chunk = client.next_message()
        if not isinstance(chunk, StateChunk):
            raise JoinError(
                "The coordinator did not send the checkpoint's files. Restart this agent."
            )
        assembly.add(chunk)
    return assembly.files


def _split_of_pool_job(job: Job) -> AbstractContextManager[None]:
    """Hold out what the run's record says. The run's own children inherit that from the run."""
    if not (run_folder := os.environ.get(OWN_MACHINE_VARIABLE)):
        return nullcontext()
    from coterie.launch.start.earlier_split import joining_split

    return joining_split(job, Path(run_folder))


def _build_learner(job: Job) -> ModelLearner:
    check_memory_limit(job, own_limit_bytes())
    if is_remote_agent():  # The first machine may still be reading the data that comes next.
        with rare_collections(), suppress(Exception):  # Building the task reports a real problem.
            import_workload(workload_of(job)[0])
    with repeatable(job.deterministic):  # cuBLAS reads its setting at the first step
        # The seed makes all agents split their data alike.
        with seeded_rng(job.seed % 2**64), collecting_loaded() as loaded, _split_of_pool_job(job):
            setup = setup_from_job(job, best_device())
        if job.may_span_machines:
            # If the run shares its data, each joined machine compares its copy with the source's.
            is_compared = is_remote_agent() or not job.share_data
            setup = replace(setup, data_contents=contents_by_key(loaded) if is_compared else {})
        learner = ModelLearner(setup)
        learner.check_learning()
        learner.warm_up(list(range(min(2, learner.task.num_train))))
    return learner


def main(
    name: str, settings: JoinSettings, num_threads: int, rest_s: Callable[[float], float]
) -> int:
    """Run an agent process, and return its exit code.

    With `num_threads` of 0, it uses one thread for each core of its CPU quota, which torch ignores.
    """
    _configure_torch(num_threads)
    fork_by_default()
    if location := Location.current():
        guard_missing_files(location)
        observe_job(is_agent=True)
    elif location := node_location():
        if not location.is_script:
            guard_missing_files(location)
        observe_on_node(location)
    return _run_with_exit_code(lambda: join_run(name, settings, rest_s))


def run_spare(
    job: Path,
    settings: JoinSettings,
    num_threads: int,
    make_rest_s: Callable[[float], Callable[[float], float]],
) -> int:
    """Run a warm spare, which builds the task and then waits to replace an agent.

    The agent's name and duty cycle arrive as a line of JSON on standard input. If the input ends
    without one, the spare was not needed.
    """
    _configure_torch(num_threads)
    fork_by_default()

    def take_over() -> str:
        learner = _build_learner(load_job(job))
        line = sys.stdin.readline()
        if not line:
            return _print_reason("not needed")
        name, duty = json.loads(line)
        return join_run(name, settings, make_rest_s(duty), learner)

    return _run_with_exit_code(take_over)


def _configure_torch(num_threads: int) -> None:
    torch.set_num_threads(num_threads or max(1, int(granted_cores())))
    limit_input_workers(num_threads)
    torch.set_flush_denormal(True)  # denormals, as in decayed moments, are slow
    reuse_freed_memory()


def _run_with_exit_code(run: Callable[[], str]) -> int:
    inherit_backup_models()
    try:
        run()
    except CoterieError as error:
        message = printable(hide_secrets(quoted(error)))
        print(f"coterie: {message}", file=sys.stderr)
        report_termination(message)
        if not was_terminated():
            return EXIT_FAILED if isinstance(error, TrainingError) else EXIT_REFUSED
    return EXIT_TERMINATED if was_terminated() else 0


class UpdateStoreConnection:
    """This process's connection to the update store, whose address may change."""

    def __init__(
        self,
        sharing: KnowledgeSettings | None,
        connect: Callable[[str], ServerTransport],
        own_name: str,
    ) -> None:
        self._connect = connect
        self._transport: ServerTransport | None = None
        sharing = sharing or KnowledgeSettings(groups="none")
        self._remote_store = RemoteUpdateStore(max_age_s=sharing.max_age_s)
        topic = KafkaTopic(sharing.store, own_name) if sharing.store else None
        self._topic_store = None if topic is None else TopicUpdateStore(topic, sharing.max_age_s)
        self._address = ""

    @property
    def update_store(self) -> RemoteUpdateStore | TopicUpdateStore:
        """The broker's topic if the job names one, and otherwise the server's store."""
        return self._topic_store or self._remote_store

    def configure(self, address: str, routing: UpdateRouting) -> None:
        """Connect to the store at this address, and send and receive these updates only."""
        self.update_store.set_routing(routing)
        if self._topic_store is None and address and address != self._address:
            self.close()  # a store before this one has died
            self._address = address
            self._transport = self._connect(address)
            self._remote_store.connect(self._transport)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()


def run_separate_agent(
    job: Job,
    hello: Hello,
    transports: AgentTransports,
    execute: Execute,
    checked_run: Path | None = None,
) -> str:
    """Train until the coordinator says to stop, and return its reason."""
    connection = UpdateStoreConnection(job.knowledge, transports.connect_to_server, hello.name)
    try:
        agent = SeparateAgent(
            job, hello, connection.update_store, connection.configure, device=best_device()
        )
        agent.file_sender = transports.file_sender
        reason = run_effects(agent.run_loop(), execute)
        if checked_run and reason not in UNFINISHED:
            for name, slot in agent.slots.items():
                check_delivery(checked_run, slot.student.trained_task, slot.student.model, name)
        return reason
    finally:
        connection.close()
