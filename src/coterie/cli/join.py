"""`coterie join --data`: a guest reads the terms of a federation, agrees, and takes part."""

from __future__ import annotations

import getpass
import signal
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coterie.cli.containers import is_listening, wait_until
from coterie.cli.option_groups import expand_options
from coterie.cli.output import DEFAULT_RUNS_FOLDER, RunsFolder, command_output
from coterie.errors import JobError, JoinError
from coterie.machine.addresses import address_towards, parse_join_address
from coterie.machine.torch_import import import_torch

if TYPE_CHECKING:
    from coterie.config.guest_data import GuestDataFile
    from coterie.federation.connection import FederationConnection
    from coterie.federation.edge_terms import AgreedTerms
    from coterie.machine.parent_process import ProcessWatchdog
    from coterie.transport.control.keys import JoinKey

AGENT_MODULE = "coterie.agents.process"
_NOT_FOR_GUESTS = (
    "expected neither --accept-code nor --name with --data, found one; leave it out: a guest runs "
    "its own code, and is named by its key"
)


@dataclass(frozen=True)
class GuestOptions:
    """What of this machine a guest may use."""

    root: Annotated[Path, typer.Option(metavar="DIR", help="The folder of the task's code.")] = (
        Path()
    )
    threads: Annotated[
        int, typer.Option(help="Threads to compute with; by default one per core.")
    ] = 0
    allow: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MODULE", help="An installed module that the run may name; repeatable."
        ),
    ] = None
    data: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="Join a federation as a guest, with these data."),
    ] = None
    yes: Annotated[
        bool, typer.Option("--yes", help="Agree to a federation's terms without being asked.")
    ] = False
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait until the run is there, however long.")
    ] = False
    edge: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Keep a model to serve here, and learn while cut off."),
    ] = None
    runs: RunsFolder = DEFAULT_RUNS_FOLDER


@dataclass(frozen=True)
class LendOptions(GuestOptions):
    """What of this machine an agent may use."""

    accept_code: Annotated[
        bool,
        typer.Option(
            "--accept-code", help="Run the code that the run sends; it can do anything you can."
        ),
    ] = False


@expand_options(LendOptions)
def join(
    endpoint: Annotated[
        str, typer.Argument(metavar="HOST:PORT", help="The address that the run printed.")
    ],
    key: Annotated[
        str | None,
        typer.Option(metavar="KEY", help="The printed key, its file, or - to be asked."),
    ] = None,
    name: Annotated[
        str | None, typer.Option(help="The agent's name; by default the machine's.")
    ] = None,
    options: LendOptions = LendOptions(),
    beside: Annotated[str, typer.Option(metavar="PID@DUTY", hidden=True)] = "0@1",
) -> None:
    """Join a run on another machine: as an agent, or with --data as a guest."""
    with command_output(as_json=False):
        parse_join_address(endpoint)
        if options.data is not None or options.edge:
            if options.accept_code or name:
                raise JobError(_NOT_FOR_GUESTS)
            join_as_guest(endpoint, lambda own_key: _read_key(key or own_key), options)
            return
        pid, _, duty = beside.partition("@")
        watch, agent_name = _watch_parent(int(pid)), _choose_name(name)
        from coterie.machine.throttle import DutyCycle

        rest_s, join_key = DutyCycle(float(duty)).rest_s, _read_key(key)
        if not int(pid):
            _check_access(endpoint, join_key, agent_name, options.wait)
        import_torch(AGENT_MODULE)
        from coterie.agents import process as agent

        allowed_modules = ("*",) if int(pid) else tuple(options.allow or ())  # its own run's
        join_settings = agent.JoinSettings(
            *(endpoint, join_key, options.root, watch, options.accept_code, allowed_modules),
            serve=_serve,
            is_preemptible=True,
        )
        raise typer.Exit(agent.main(agent_name, join_settings, options.threads, rest_s))


def _serve(offer: Mapping[str, Any], root: Path, key: JoinKey, name: str, forwarder: str) -> str:
    """Answer requests for the server that this machine has joined."""
    from coterie.config.installed import require_package

    for package in ("orjson", "prometheus_client"):
        require_package(package, "a server's replica")
    from coterie.serving.replicas.joined import run_joined_replica

    return run_joined_replica(offer, root, key, name, forwarder)


def stand_by(
    job: Annotated[Path, typer.Argument(metavar="JOB.yaml")],
    endpoint: Annotated[str, typer.Argument(metavar="HOST:PORT")],
    key: Annotated[Path, typer.Option()],
    root: Annotated[Path, typer.Option()] = Path(),
    threads: Annotated[int, typer.Option()] = 0,
    beside: Annotated[int, typer.Option()] = 0,
) -> None:
    """Build the task and wait, as a spare, to replace an agent that dies."""
    with command_output(as_json=False):
        watch = _watch_parent(beside)
        import_torch(AGENT_MODULE)
        from coterie.agents import process as agent
        from coterie.machine.throttle import DutyCycle

        join_settings = agent.JoinSettings(endpoint, key, root, watch, is_preemptible=True)
        raise typer.Exit(
            agent.run_spare(job, join_settings, threads, lambda duty: DutyCycle(duty).rest_s)
        )


def _choose_name(name: str | None) -> str:
    """The name of an agent: by default its machine's. Raises JoinError if it cannot have it."""
    from coterie.transport.control.agent_name import check_agent_name, to_agent_name

    if name is None:
        return to_agent_name(socket.gethostname())
    check_agent_name(name)
    return name


def _read_key(text_or_path: str | None) -> Path | JoinKey:
    """The key of --key: its text, its file, or `-` to read it from the terminal."""
    from coterie.transport.control.keys import JoinKey

    if not text_or_path:
        raise JobError("expected a key, found none; add --key with the one that the run has given")
    if text_or_path == "-":
        return JoinKey.parse(getpass.getpass("join key: ") if sys.stdin.isatty() else input())
    return (
        JoinKey.parse(text_or_path) if text_or_path.startswith("coterie:") else Path(text_or_path)
    )


def _check_access(endpoint: str, key: Path | JoinKey, name: str, waits: bool) -> None:
    """Check the key before torch is loaded, which takes long."""
    from coterie.machine.addresses import address_towards
    from coterie.transport.control import channel
    from coterie.transport.control.keys import JoinKey

    join_key = key if isinstance(key, JoinKey) else JoinKey.read(key)
    if waits:
        wait_until(lambda: is_listening(endpoint), f"a run at {endpoint}")
    address_towards(endpoint)  # an unknown host is reported at once
    channel.check_join_key(endpoint, join_key, name, channel.CONNECT_TIMEOUT_S)


def _watch_parent(parent_pid: int) -> ProcessWatchdog:
    """Watch the process that started this one, also while torch is loaded."""
    from coterie.machine.parent_process import ProcessWatchdog

    watch = ProcessWatchdog(parent_pid)
    if parent_pid:
        watch.start()
    return watch


def join_as_guest(
    endpoint: str, read_key: Callable[[str | None], Path | JoinKey], options: GuestOptions
) -> None:
    """Take part in a federation; `read_key` is given the key file that the data file names."""
    from coterie.config.guest_data import load_guest_data
    from coterie.federation.connection import FederationConnection
    from coterie.federation.terms import describe_terms
    from coterie.transport.control.keys import JoinKey

    if options.data is None:
        raise JobError("expected --data beside --edge, found none; name this node's data")
    file = load_guest_data(options.data)
    key = read_key(file.key and str(Path(file.root, file.key)))
    key = JoinKey.read(key) if isinstance(key, Path) else key
    if not (options.wait or options.edge):
        address_towards(endpoint)  # an unknown host is reported at once
    with closing(FederationConnection(endpoint, key, print)) as connection:
        agreed = _find_terms(endpoint, connection, options)
        name, terms = agreed.name, agreed.terms
        job = terms.job_at(str(options.root.resolve()))
        print(*describe_terms(terms, job, name), sep="\n")
        _check_code(options.root, terms.code)
        if not options.yes:
            _ask_consent()
        _take_part(connection, agreed, file, options)


def _take_part(
    connection: FederationConnection,
    agreed: AgreedTerms,
    file: GuestDataFile,
    options: GuestOptions,
) -> None:
    import torch

    from coterie.federation.edge_run import EdgeRun
    from coterie.federation.guest_run import GuestRun
    from coterie.federation.own_data import OwnData

    name, terms = agreed.name, agreed.terms
    job = terms.job_at(str(options.root.resolve()))
    torch.set_num_threads(options.threads or torch.get_num_threads())
    folder = options.edge or options.runs / f"{job.name}-{name}-{connection.run_id}"
    make_run = EdgeRun if options.edge else GuestRun
    run = make_run(name, OwnData(file, terms, job), options.allow or (), folder, print)
    if options.edge:
        agreed.write(folder)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    run.take_part(connection)


def _find_terms(
    endpoint: str, connection: FederationConnection, options: GuestOptions
) -> AgreedTerms:
    """The federation's terms; for an edge agent that cannot reach it, the last ones."""
    from coterie.federation.connection import OutOfReach
    from coterie.federation.edge_terms import AgreedTerms

    kept = AgreedTerms.read(options.edge, connection.run_id) if options.edge else None
    if kept is None and (options.wait or options.edge):
        wait_until(lambda: is_listening(endpoint), f"a federation at {endpoint}")
    try:
        name, terms = connection.ask_terms()
    except OutOfReach:
        if kept is None:
            raise
        print(f"{endpoint} is out of reach; going on with the terms of the last time.")
        return kept
    return AgreedTerms(run_id=connection.run_id, name=name, terms=terms)


def _check_code(root: Path, expected_digests: dict[str, str]) -> None:
    from coterie.config.user_code import check_same_code

    try:
        check_same_code(root, expected_digests)
    except JobError:  # whose advice is for agents, which may accept code
        raise JobError(
            f"expected the federation's {', '.join(expected_digests)} in {root.resolve()}, found "
            "missing or other files; get them from its owner, read them, and name their folder "
            "with --root"
        ) from None


def _ask_consent() -> None:
    if not sys.stdin.isatty():
        raise JoinError("expected your consent, found no terminal to ask at; add --yes")
    if not typer.confirm("Do you agree?"):
        print("Nothing was sent.")
        raise typer.Exit(1)
