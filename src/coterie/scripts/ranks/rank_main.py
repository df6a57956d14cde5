"""The process of one rank, which runs the user's script as `__main__`."""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import torch.distributed as dist
from pydantic import TypeAdapter
from torch.optim.optimizer import register_optimizer_step_post_hook

from coterie.cluster.received.from_pretrained import inherit_backup_models
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.control.rank_messages import Fault
from coterie.cluster.transport.fetch.endpoint import ProviderUnavailable
from coterie.cluster.transport.fetch.file_requests import FileRequest, fetch_files, report_files
from coterie.config.installed import install_advice
from coterie.config.job import Job, parse_job
from coterie.errors import EXIT_FAILED, CoterieError, quoted
from coterie.machine.compute.torch_device import (
    active_accelerator,
    is_machine_error,
    is_out_of_memory,
    peak_bytes,
)
from coterie.machine.console.standard_streams import take_input
from coterie.machine.dependencies.torch_import import reuse_freed_memory
from coterie.machine.dependencies.torch_internals import never_compiled
from coterie.machine.files.open_files import flush_open_files
from coterie.machine.processes.fork_safety import protect_forked_children
from coterie.machine.processes.parent_process import die_with_parent
from coterie.machine.processes.python_command import allow_imports_from_working_folder
from coterie.machine.processes.signals import SIGKILL, send_signal
from coterie.machine.processes.start_method import fork_by_default
from coterie.rounds.agents.runtime.script_sigterm import script_sigterm
from coterie.runs.folder.written_files import WrittenFiles, key_of
from coterie.scripts.adapters.reported_metrics import metrics_receiver, watch_metrics
from coterie.scripts.files.folder_scan import FolderScan
from coterie.scripts.files.read_on_demand import ReadOnDemand, explains
from coterie.scripts.files.saved_state import mark_saved_state
from coterie.scripts.files.write_watcher import WriteWatcher, current_watcher, unwatched
from coterie.scripts.ranks.backend.install import install_backend
from coterie.scripts.ranks.contract import RankSetup, RunAccess
from coterie.scripts.ranks.files.barriers import FileBarrier, wait_for_files
from coterie.scripts.ranks.files.folder_uses import FolderUses
from coterie.scripts.ranks.files.listing_order import sort_listings
from coterie.scripts.ranks.files.read_filter import announce_listings, install_filter
from coterie.scripts.ranks.guards import RankGuards
from coterie.scripts.ranks.link import AgentLink
from coterie.scripts.ranks.restore.catch_up import SkippingFailed
from coterie.scripts.ranks.restore.follow import following_training
from coterie.scripts.ranks.restore.origin import OwnCheckpointFailed
from coterie.scripts.ranks.same_libraries import compare_libraries
from coterie.scripts.suspension import prepare_suspension
from coterie.scripts.user_loop.main_module import become_script, run_main
from coterie.scripts.user_loop.state.script_seeds import ScriptSeeds
from coterie.tracebacks import describe_error
from coterie.training.random_state import repeatable

if TYPE_CHECKING:
    from coterie.cluster.transport.fetch.client import FetchClient

MEMORY_INTERVAL_S = 1.0
MAX_ERROR_CHARS = 2000
# Gloo and the futures of DDP raise a plain RuntimeError when a peer is gone.
NETWORK_WORDS = ("gloo/transport", "Gloo connect", "DistNetworkError", "DistBackendError")

_lasting = ExitStack()  # of patches that the script's exit handlers need too


def main() -> None:
    """Run the script, and tell the agent why it failed before other ranks can notice that."""
    requests = os.fdopen(take_input(), "rb", buffering=0)
    if not (line := requests.readline()):
        return
    setup = TypeAdapter(RankSetup).validate_json(line)
    die_with_parent(setup.agent_pid)
    fork_by_default()
    link = AgentLink(requests, setup.reports)
    atexit.register(_report_end, link, os.getpid())  # It runs after the script's own handlers.
    try:
        with _as_rank(job := parse_job(setup.job), setup, link):
            _execute(job)
    except SystemExit as end:
        if end.code:
            link.report("error", error=f"the script ended with {end.code!r:.200}", fault="script")
        raise
    except Exception as error:
        # The next attempt gets a file in advance if native code has not found it.
        is_passing = (watcher := current_watcher()) and explains(watcher.files, error)
        fault = "machine" if is_passing else fault_of(error)
        link.report("error", error=_with_remedy(error), fault=fault)
        if isinstance(error, ImportError | FileNotFoundError):
            link.report("lacks_file")
        cause = (error.__cause__ or error) if isinstance(error, OwnCheckpointFailed) else error
        if not isinstance(cause, CoterieError) and fault_of(error) != "network":
            print(describe_error(cause), file=sys.stderr)
        sys.exit(EXIT_FAILED)


def _with_remedy(error: Exception) -> str:
    text = quoted(error)[:MAX_ERROR_CHARS]
    if isinstance(error, ModuleNotFoundError) and error.name:
        return f"{text}. {install_advice(error.name)}"
    return text


def _report_end(link: AgentLink, pid: int) -> None:
    if os.getpid() == pid:
        flush_open_files()
        link.report("ended")


def fault_of(error: Exception) -> Fault:
    """Return where the cause of an exception lies.

    >>> [fault_of(each) for each in (FileNotFoundError(), OSError(), dist.DistNetworkError())]
    ['script', 'machine', 'network']
    """
    if isinstance(error, SkippingFailed | OwnCheckpointFailed):
        fault = fault_of(error.__cause__) if isinstance(error.__cause__, Exception) else "script"
        own: Fault = "skipping" if isinstance(error, SkippingFailed) else "checkpoint"
        return own if fault == "script" else fault
    if isinstance(error, ProviderUnavailable):
        return "machine"
    if isinstance(error, dist.DistError) or any(word in str(error) for word in NETWORK_WORDS):
        return "network"
    return "memory" if is_out_of_memory(error) else ("script", "machine")[is_machine_error(error)]


@contextmanager
def _as_rank(job: Job, setup: RankSetup, link: AgentLink) -> Iterator[None]:
    def tell_agent(*_: object) -> None:
        """Let the agent decide when to leave, so that all ranks can save first."""
        if not link.is_termination_requested:  # The script's handler may call this one.
            link.is_termination_requested = True
            send_signal(setup.agent_pid, signal.SIGTERM)

    signal.signal(signal.SIGTERM, tell_agent)
    script_sigterm.agent_handler = tell_agent
    if job.is_queued_script:
        prepare_suspension()
    protect_forked_children()
    reuse_freed_memory()
    inherit_backup_models()
    if setup.read_filter is not None:
        _lasting.enter_context(announce_listings())
    # A run that may get other machines later must not change its order then.
    if job.agents.remote or not setup.network.is_one_machine:
        _lasting.enter_context(sort_listings())
    if setup.records_folder is not None:
        _watch_writes(WrittenFiles(Path.cwd(), setup.records_folder), setup)
    install_backend(setup.network)
    RankGuards(job, link).install()
    refuse = partial(_refuse_machine, link, os.getpid())
    if not setup.network.is_one_machine:
        compare_libraries(refuse)
    threading.Thread(target=_report_memory, args=(link, setup.device), daemon=True).start()
    if job.best is not None:  # on all ranks, because Lightning may reduce metrics as they are read
        watch_metrics()
        metrics_receiver.set(lambda metrics: link.report("scores", metrics=metrics))
    if setup.rest_ratio:
        _rest_after_steps(setup.rest_ratio)
    # Ranks draw different numbers, as under torchrun, but the same ones in every attempt.
    seeds = ScriptSeeds(job.seed, f"rank {setup.network.rank}")
    with seeds.common():
        seeds.separate()
    with ExitStack() as stack:
        if setup.access is not None:
            connect = stack.enter_context(_fetching(job, setup.access, link))
            if not (job.agents.in_pool or job.engine.has_workspace):  # A workspace is sent.
                stack.enter_context(_guard_copies(job, setup, connect, refuse))
        stack.enter_context(repeatable(job.deterministic))
        stack.enter_context(following_training(link, setup.snapshots))
        if setup.read_filter:  # It comes last, because it slows each access to a file down.
            install_filter(setup.read_filter)
        yield


def _watch_writes(files: WrittenFiles, setup: RankSetup) -> None:
    if not (setup.exchanges_files or files.is_joined):
        (watcher := WriteWatcher(files)).install()
        if setup.job.get("share_data") is False:  # The ranks may move to other machines later.
            _lasting.enter_context(mark_saved_state(watcher, setup.snapshots.num_steps))
        return
    uses = FolderUses(files, key_of(f"{setup.network.store_endpoint} {setup.network.attempt}"))
    with unwatched():
        scan = FolderScan(files)
    watcher = WriteWatcher(files, uses=uses if setup.exchanges_files else None, scan=scan)
    watcher.install()
    watcher.start_scanning()
    if setup.job.get("share_data") is False:
        _lasting.enter_context(mark_saved_state(watcher, setup.snapshots.num_steps))
    if files.is_joined:
        files.has_filter = setup.read_filter is not None
        watcher.report = partial(report_files, setup.file_requests)
        demand = ReadOnDemand(files, partial(fetch_files, setup.file_requests))
        demand.install()
        demand.provide_for_imported()
    if setup.exchanges_files:
        request = partial(FileRequest, setup.file_requests) if files.is_joined else None
        _lasting.enter_context(wait_for_files(FileBarrier(watcher, request)))
    register_optimizer_step_post_hook(never_compiled(lambda *_: watcher.note_step()))


@contextmanager
def _fetching(job: Job, access: RunAccess, link: AgentLink) -> Iterator[Callable[[], FetchClient]]:
    from coterie.cluster.received.run_files import RunFiles
    from coterie.cluster.transport.connection.locator import Locator
    from coterie.cluster.transport.fetch.client import FetchClient
    from coterie.rounds.agents.shared_data import rank_data_access

    run = access.endpoint, JoinKey.parse(access.key), access.name

    def leave_outages_to_agent() -> None:  # What a rank prints counts as the script's output.
        Locator.of(*run[:2]).tell = lambda text: None

    def connect() -> FetchClient:
        leave_outages_to_agent()  # A loader's worker has its own locator.
        return FetchClient(*run)

    leave_outages_to_agent()
    with (
        RunFiles(*run, Path(job.root), Path()),
        rank_data_access(job, access.name, connect, link.warn),
    ):
        yield connect


def _guard_copies(
    job: Job,
    setup: RankSetup,
    connect: Callable[[], FetchClient],
    refuse: Callable[[str], NoReturn],
) -> AbstractContextManager[None]:
    from coterie.cluster.transport.fetch.own_copies import OWN_COPIES, ComparedPaths
    from coterie.scripts.ranks.own_copies import OwnCopyGuard

    assert job.script is not None
    connection_of = cache(lambda pid: connect())  # A forked process needs its own.

    def send(body: bytes) -> bytes:
        return connection_of(os.getpid()).request(OWN_COPIES, body).result()

    paths = ComparedPaths(os.getcwd(), job.script.args)
    files = WrittenFiles(Path.cwd(), setup.records_folder or setup.snapshots.folder)
    return OwnCopyGuard(paths, send, refuse, files).installed()


def _refuse_machine(link: AgentLink, rank_pid: int, reason: str) -> NoReturn:
    """End the rank, also from a worker of its loader, so that the run leaves this machine out."""
    link.report("error", error=reason[:MAX_ERROR_CHARS], fault="mismatch")
    send_signal(rank_pid, SIGKILL)
    os._exit(EXIT_FAILED)


def _execute(job: Job) -> None:
    assert job.script is not None
    allow_imports_from_working_folder()
    become_script(path := job.script.locate(job.root), job.script.args)
    run_main(path)


def _report_memory(link: AgentLink, device: str) -> None:
    own = f"cuda:{os.environ['LOCAL_RANK']}" if device == "cuda" else device
    reported_bytes = 0
    while True:
        with suppress(OSError, RuntimeError):
            is_used = device == "cpu" or active_accelerator()
            if is_used and (num_bytes := peak_bytes(own)) > reported_bytes:
                link.report("memory", num_bytes=(reported_bytes := num_bytes))
        time.sleep(MEMORY_INTERVAL_S)


def _rest_after_steps(rest_ratio: float) -> None:
    """Imitate a slower machine where there are no control groups."""
    last_s = 0.0

    def rest(*_: object) -> None:
        nonlocal last_s
        time.sleep(rest_ratio * (time.process_time() - last_s) if last_s else 0.0)
        last_s = time.process_time()

    register_optimizer_step_post_hook(rest)
