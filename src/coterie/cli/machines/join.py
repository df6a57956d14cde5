"""The `join` command, which adds this machine to a run as an agent or as a guest."""

from __future__ import annotations

import getpass
import os
import signal
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.deployment.containers import is_listening
from coterie.cli.machines.machine_options import Device, YieldAbove, use_device
from coterie.cli.option_groups import expand_options
from coterie.cli.output import DEFAULT_RUNS_FOLDER, Memory, RunsFolder, command_output
from coterie.errors import JobError, JoinError
from coterie.launch.display.waiting import wait_until
from coterie.machine.compute.devices import announce_device, visible_gpus
from coterie.machine.compute.gpu_use import YIELD_ABOVE, check_share
from coterie.machine.compute.memory_limit import limit_environment
from coterie.machine.console.terminal import outliving_terminal
from coterie.machine.dependencies.torch_import import import_torch, rare_collections
from coterie.machine.host.keep_awake import keep_awake
from coterie.machine.host.lent_agents import follow_lender
from coterie.machine.limits.resources import granted_cores
from coterie.machine.network.addresses import address_towards, parse_join_address
from coterie.machine.processes.child_process import RELAUNCH_KEY_VARIABLE
from coterie.machine.processes.python_command import allow_imports_from_working_folder

if TYPE_CHECKING:
    from coterie.config.guest_data import GuestDataFile
    from coterie.federation.connection import FederationConnection
    from coterie.federation.terms import AgreedTerms
    from coterie.machine.processes.parent_process import ProcessWatchdog
    from coterie.transport.control.keys import JoinKey

AGENT_MODULE = "coterie.launch.processes.agent_process"
_NOT_FOR_GUESTS = (
    "--accept-code and --name cannot be combined with --data. A guest runs its own code and "
    "gets its name from its key."
)
KeyOption = Annotated[
    str | None,
    typer.Option(
        metavar="KEY",
        help="The key that the run printed, the path of a key file, or `-` to type the key "
        "at a prompt. Other users of this machine can see command lines.",
    ),
]


@dataclass(frozen=True)
class GuestOptions:
    """The options of `coterie join` that apply to guests."""

    root: Annotated[
        Path, typer.Option(metavar="DIR", help="The folder that contains the task's code.")
    ] = Path()
    threads: Annotated[
        int, typer.Option(metavar="N", help="The number of compute threads. 0 uses one per core.")
    ] = 0
    allow: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MODULE",
            help="An installed module that the run may call in addition to its own code. Can be "
            "repeated, and `'*'` allows all modules. `hub-datasets` lets the run download datasets "
            "from the Hub, and `private-models` lets it use this machine's Hub token and its "
            "private models.",
        ),
    ] = None
    data: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="Join a federation as a guest, and train on the data in this file. The data "
            "stays on this machine.",
        ),
    ] = None
    yes: Annotated[
        bool, typer.Option("--yes", help="Accept the federation's terms without being asked.")
    ] = False
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait until the run is reachable, without a time limit.")
    ] = False
    edge: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Join as an edge guest, which keeps a model for serving in this folder and "
            "continues to train while it is offline.",
        ),
    ] = None
    runs: RunsFolder = DEFAULT_RUNS_FOLDER


@dataclass(frozen=True)
class LendOptions(GuestOptions):
    """The options of `coterie join`, including those that apply only to agents."""

    accept_code: Annotated[
        bool,
        typer.Option(
            "--accept-code",
            help="Run the code that the run sends. That code can do anything that your user "
            "account can do.",
        ),
    ] = False
    device: Device = ""
    memory: Memory = None
    all_gpus: Annotated[
        bool,
        typer.Option(
            "--all-gpus", help="Join with one agent for each GPU, instead of only the first GPU."
        ),
    ] = False
    at: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="Use the code at this address instead of searching the local network, for "
            "example through a VPN or an SSH tunnel.",
        ),
    ] = ""
    stay: Annotated[
        bool,
        typer.Option(
            "--stay",
            help="Work for the owner's pool and later runs that invite, with the same options. "
            "Without a code, use the stored pairings.",
        ),
    ] = False
    yield_above: YieldAbove = YIELD_ABOVE
    pause_when: Annotated[
        str,
        typer.Option(
            metavar="COMMAND",
            help="With `--stay`, run this shell command every few seconds, and pause while it "
            "succeeds.",
        ),
    ] = ""
    only: Annotated[
        list[str] | None,
        typer.Option(
            metavar="FILE",
            help="The script or module below `--root` that the run may start. Can be repeated. By "
            "default, it may start any file of the project of which it has an identical copy.",
        ),
    ] = None

    @property
    def is_guest(self) -> bool:
        return self.data is not None or self.edge is not None

    @property
    def has_stay_options(self) -> bool:
        return bool(self.pause_when) or self.yield_above != YIELD_ABOVE

    def agent_arguments(self) -> list[str]:
        """Return the options of an agent as command-line arguments.

        >>> LendOptions(allow=["timm"], threads=2, accept_code=True, stay=True).agent_arguments()
        ['--threads=2', '--allow=timm', '--accept-code']
        """
        values = {name: getattr(self, name) for name in ("root", "threads", "memory", "runs")}
        given = [
            f"--{n}={value}" for n, value in values.items() if value != getattr(LendOptions, n)
        ]
        given += [f"--allow={module}" for module in self.allow or ()]
        given += [f"--only={file}" for file in self.only or ()]
        flags = {"--accept-code": self.accept_code, "--all-gpus": self.all_gpus}
        return [*given, *(flag for flag, is_set in flags.items() if is_set)]


@outliving_terminal()
@expand_options(LendOptions)
def join(
    endpoint: Annotated[
        str,
        typer.Argument(
            metavar="CODE|HOST:PORT",
            help="The code or the address that the run printed.",
            show_default=False,
        ),
    ] = "",
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar="WORDS", help="The rest of a code that is typed with spaces."),
    ] = None,
    key: KeyOption = None,
    name: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="The name of this agent. Defaults to the host name."),
    ] = None,
    options: LendOptions = LendOptions(),
    beside: Annotated[str, typer.Option(metavar="PID@DUTY", hidden=True)] = "0@1",
) -> None:
    """Add this machine to a run, a federation or a server.

    Use the code that a command with `--invite` printed, or else the run's address and key. A guest
    of a federation passes `--data`, and keeps its model in the `--runs` folder.

        coterie join 7-maple-river
        coterie join 7-maple-river --stay
        coterie join 192.0.2.7:7000 --key join.key --root path/to/code
    """
    with command_output(as_json=False):
        follow_lender()
        target = " ".join([endpoint, *(words or ())])
        key = os.environ.pop(RELAUNCH_KEY_VARIABLE, key)
        is_address = ":" in target or key is not None
        _check_options(target, is_address, name, options)
        if options.stay:
            _stay(target, name, options)
            return
        use_device(options.device)
        os.environ.update(limit_environment(options.memory))
        if not is_address:
            endpoint, key = _redeem(target, _choose_name(name), options)
        if options.is_guest:
            join_as_guest(endpoint, lambda own_key: _read_key(key or own_key), options)
        elif options.all_gpus and len(gpus := visible_gpus()) > 1:
            _join_with_gpus(endpoint, _read_key(key), name, options, gpus)
        else:
            _join_as_agent(endpoint, key, name, options, beside)


def _check_options(target: str, is_address: bool, name: str | None, options: LendOptions) -> None:
    """Raise JobError for invalid options, before they can use up a code."""
    if not (target or options.stay):
        raise JobError("Name the run to join. Pass the code or the address that it printed.")
    if is_address and (options.stay or options.at):
        raise JobError(
            "--stay and --at need a code instead of an address and a key. Start the run with "
            "--invite, and use: coterie join CODE --at HOST:PORT"
        )
    if is_address or options.at:
        parse_join_address(options.at or target)
    limit_environment(options.memory)
    if options.has_stay_options and not options.stay:
        raise JobError("--yield-above and --pause-when need --stay. Add it, or remove them.")
    check_share(options.yield_above)
    if options.device and options.stay:
        raise JobError(
            "--stay lends the same devices to all owners. Remove --device, and choose them with "
            "COTERIE_DEVICE=cpu or CUDA_VISIBLE_DEVICES."
        )
    if options.is_guest and (options.accept_code or name):
        raise JobError(_NOT_FOR_GUESTS)
    if options.only and (options.is_guest or options.accept_code or "*" in (options.allow or ())):
        raise JobError(
            "--only has no effect with --data, --accept-code or --allow '*'. Remove one of them."
        )
    if options.is_guest and options.all_gpus:
        raise JobError("A guest trains on one device. Remove --all-gpus.")
    if options.is_guest and options.stay:
        raise JobError("A guest has to agree to each federation separately. Remove --stay.")


def _redeem(code: str, name: str, options: LendOptions) -> tuple[str, str]:
    """Return the endpoint and the join key of the run that has issued a code."""
    from coterie.cli.machines.join_code import obtain_key

    redeemed = obtain_key(code, options.at, name, options.wait, partial(_import_ahead, options))
    if redeemed.is_guest and not options.is_guest:
        raise JobError("This code invites a guest of a federation. Use it again with --data FILE.")
    if options.is_guest and not redeemed.is_guest:
        raise JobError("This run is not a federation. Use the code again without --data or --edge.")
    return redeemed.endpoint, redeemed.key


def _import_ahead(options: LendOptions, workload: str) -> None:
    """Import the next of an agent's libraries while the run is starting."""
    from coterie.launch.start.early_imports import import_workload

    # With several GPUs, and on Windows, agents are new processes.
    if options.is_guest or options.all_gpus or os.name == "nt":
        return
    if "torch" not in sys.modules:
        import_torch(AGENT_MODULE)
    elif not options.memory:  # An agent with a limit must not hold libraries that it may not need.
        with rare_collections():
            import_workload(workload)


def _stay(code: str, name: str | None, options: LendOptions) -> None:
    from coterie.cli.machines.join_code import pair, stay

    agent_name = _choose_name(name)
    arguments = options.agent_arguments()
    if code:
        arguments = [f"--name={name}"] * bool(name) + arguments
        rules = {"yield_above": options.yield_above, "pause_when": options.pause_when}
        pair(code, options.at, agent_name, options.wait, arguments, **rules)
    elif name or arguments or options.at or options.has_stay_options:
        raise JobError(
            "Without a code, --stay uses the options that are stored with each pairing. Remove "
            "the other options, or change them by passing the owner's code as well."
        )
    stay()


def _join_with_gpus(
    endpoint: str, key: Path | JoinKey, name: str | None, options: LendOptions, gpus: Sequence[str]
) -> None:
    from coterie.launch.processes.gpu_agents import gpu_variables, join_in_children

    name = _check_access(endpoint, key, _choose_name(name), options.wait, name is None)
    threads = options.threads or max(1, int(granted_cores()) // len(gpus))
    options = replace(options, all_gpus=False, threads=threads)
    variables = gpu_variables(name, gpus)
    _join_in_workspace(endpoint, key, variables, options)
    if exit_code := join_in_children([endpoint, *options.agent_arguments()], key, variables):
        raise typer.Exit(exit_code)


def _join_in_workspace(
    endpoint: str,
    key: Path | JoinKey,
    variables: Mapping[str, Mapping[str, str]],
    options: LendOptions,
) -> None:
    """If the run sends a workspace, run these agents in it and exit.

    A machine that accepts no code only checks its own copies, and then joins as usual.
    """
    from coterie.transport.connection.locator import Locator
    from coterie.transport.control.keys import JoinKey

    key = key if isinstance(key, JoinKey) else JoinKey.read(key)
    if not Locator.of(endpoint, key).has_workspace:
        return
    from coterie.launch.processes.workspace_agents import WorkspaceJoin
    from coterie.workspaces.node_workspace import node_location

    if node_location():  # This is one of those agents. A lender has put it in the pairing's folder.
        os.chdir(os.environ["PWD"])
        return
    workspace = WorkspaceJoin(endpoint, key, [*variables], options.root)
    if not options.accept_code:
        workspace.check_own_copies()
        return
    options = replace(options, all_gpus=False, root=Path(), runs=options.runs.absolute())
    raise typer.Exit(workspace.run([endpoint, *options.agent_arguments()], variables))


def _announce_agent_device() -> None:
    announce_device()
    if (num_gpus := len(visible_gpus())) > 1:
        print(f"To join with all {num_gpus} GPUs, add --all-gpus.", file=sys.stderr, flush=True)


def _join_as_agent(
    endpoint: str, key: str | None, name: str | None, options: LendOptions, beside: str
) -> None:
    pid, _, duty = beside.partition("@")
    watch = _watch_parent(int(pid))
    agent_name = _choose_name(name)
    from coterie.agents.files.run_files import RunFiles
    from coterie.data.pretrained.private_models import MODELS_PERMISSION, withholding_models
    from coterie.machine.limits.throttle import DutyCycle
    from coterie.scripts.relaunch import JoinCommand

    rest_s = DutyCycle(float(duty)).rest_s
    join_key = _read_key(key)
    if not int(pid):
        ahead = partial(_import_ahead, options, "")
        may_rename = name is None
        agent_name = _check_access(endpoint, join_key, agent_name, options.wait, may_rename, ahead)
        _join_in_workspace(endpoint, join_key, {agent_name: {}}, options)
    arguments = [endpoint, f"--name={agent_name}", f"--beside={beside}", *options.agent_arguments()]
    command = JoinCommand(arguments, join_key)
    files = None
    if int(pid):
        allow_imports_from_working_folder()
    else:
        command.prepare()
        files = RunFiles(endpoint, join_key, agent_name, options.root, options.runs)
    allowed_modules = ("*",) if int(pid) else tuple(options.allow or ())  # started by the run
    shares_models = options.accept_code or bool({"*", MODELS_PERMISSION} & {*allowed_modules})
    with files or nullcontext(), nullcontext() if shares_models else withholding_models():
        import_torch(AGENT_MODULE)
        from coterie.launch.processes import agent_process as agent

        if not int(pid):
            _announce_agent_device()
        join_settings = agent.JoinSettings(
            *(endpoint, join_key, options.root, watch, options.accept_code, allowed_modules),
            is_preemptible=True,
            files=files,
            command=command,
            entry_points=tuple(options.only or ()),
        )
        if exit_code := agent.main(agent_name, join_settings, options.threads, rest_s):
            raise typer.Exit(exit_code)


def stand_by(
    job: Annotated[Path, typer.Argument(metavar="JOB.yaml")],
    endpoint: Annotated[str, typer.Argument(metavar="HOST:PORT")],
    key: Annotated[Path, typer.Option()],
    root: Annotated[Path, typer.Option()] = Path(),
    threads: Annotated[int, typer.Option()] = 0,
    beside: Annotated[int, typer.Option()] = 0,
) -> None:
    """Build the task and wait as a spare agent that can replace a failed one."""
    with command_output(as_json=False):
        watch = _watch_parent(beside)
        allow_imports_from_working_folder()
        import_torch(AGENT_MODULE)
        from coterie.launch.processes import agent_process as agent
        from coterie.machine.limits.throttle import DutyCycle

        join_settings = agent.JoinSettings(endpoint, key, root, watch, is_preemptible=True)
        raise typer.Exit(
            agent.run_spare(job, join_settings, threads, lambda duty: DutyCycle(duty).rest_s)
        )


def _choose_name(name: str | None) -> str:
    """Return the agent's name, by default the host name, or raise JoinError if it is invalid."""
    from coterie.transport.control.admission import check_agent_name, to_agent_name

    if name is None:
        return to_agent_name(socket.gethostname())
    check_agent_name(name)
    return name


def _read_key(text_or_path: str | None) -> Path | JoinKey:
    """Interpret `--key` as the key itself, as a path, or as `-` for standard input."""
    from coterie.transport.control.keys import JoinKey

    if not text_or_path:
        raise JobError("A key is needed to join. Add --key with the key that the run printed.")
    if text_or_path == "-":
        return JoinKey.parse(getpass.getpass("join key: ") if sys.stdin.isatty() else input())
    return (
        JoinKey.parse(text_or_path) if text_or_path.startswith("coterie:") else Path(text_or_path)
    )


def _check_access(
    endpoint: str,
    key: Path | JoinKey,
    name: str,
    waits: bool,
    may_rename: bool,
    while_waiting: Callable[[], None] = lambda: None,
) -> str:
    """Check the key before the slow import of torch, and return the name to join with."""
    from coterie.transport.control import channel
    from coterie.transport.control.keys import JoinKey

    join_key = key if isinstance(key, JoinKey) else JoinKey.read(key)
    if waits:
        wait_until(lambda: is_listening(endpoint), f"a run at {endpoint}", while_waiting)
    return channel.check_join_key(endpoint, join_key, name, channel.CONNECT_TIMEOUT_S, may_rename)


def _watch_parent(parent_pid: int) -> ProcessWatchdog:
    """Start watching the parent process, so that its exit is noticed even during imports."""
    from coterie.machine.processes.parent_process import ProcessWatchdog

    watch = ProcessWatchdog(parent_pid)
    if parent_pid:
        watch.start()
    return watch


def join_as_guest(
    endpoint: str, read_key: Callable[[str | None], Path | JoinKey], options: GuestOptions
) -> None:
    """Join a federation. `read_key` receives the key file that the data file names, if any."""
    from coterie.config.guest_data import load_guest_data
    from coterie.federation.connection import FederationConnection
    from coterie.federation.terms import describe_terms
    from coterie.transport.control.keys import JoinKey

    if options.data is None:
        raise JobError("--edge needs --data. Pass the data file of this node.")
    file = load_guest_data(options.data)
    key = read_key(file.key and str(Path(file.root, file.key)))
    key = JoinKey.read(key) if isinstance(key, Path) else key
    if not (options.wait or options.edge):
        address_towards(endpoint)  # This reports an unknown host immediately.
    with closing(FederationConnection(endpoint, key, print)) as connection:
        agreed = _find_terms(endpoint, connection, options)
        name = agreed.name
        terms = agreed.terms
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

    name = agreed.name
    terms = agreed.terms
    job = terms.job_at(str(options.root.resolve()))
    announce_device()
    torch.set_num_threads(options.threads or torch.get_num_threads())
    folder = options.edge or options.runs / f"{job.name}-{name}-{connection.run_id}"
    make_run = EdgeRun if options.edge else GuestRun
    run = make_run(name, OwnData(file, terms, job), options.allow or (), folder, print)
    if run.warning and (options.yes or not sys.stdin.isatty()):
        raise JoinError(
            "This machine has too few records for a useful model, so it has spent none of their "
            "privacy budget. If the other guests have more, join on a terminal without --yes."
        )
    if run.warning:
        _ask_consent()
    if options.edge:
        agreed.write(folder)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with keep_awake(lambda: connection.is_connected):
        run.take_part(connection)


def _find_terms(
    endpoint: str, connection: FederationConnection, options: GuestOptions
) -> AgreedTerms:
    """Fetch the federation's terms. An offline edge guest uses the terms that it stored."""
    from coterie.federation.connection import OutOfReach
    from coterie.federation.terms import AgreedTerms

    kept = AgreedTerms.read(options.edge, connection.run_id) if options.edge else None
    if kept is None and (options.wait or options.edge):
        wait_until(lambda: is_listening(endpoint), f"a federation at {endpoint}")
    try:
        name, terms = connection.ask_terms()
    except OutOfReach:
        if kept is None:
            raise
        print(f"{endpoint} is unreachable. Continuing with the terms that were accepted last time.")
        return kept
    return AgreedTerms(run_id=connection.run_id, name=name, terms=terms)


def _check_code(root: Path, expected_digests: dict[str, str]) -> None:
    from coterie.config.user_code import check_same_code

    try:
        check_same_code(root, expected_digests)
    except JobError:  # Its message suggests --accept-code, which guests cannot use.
        raise JobError(
            f"The federation needs {', '.join(expected_digests)}, but in {root.resolve()} these "
            "files are missing or differ. Get them from the federation's owner, review them, "
            "and pass their folder with --root."
        ) from None


def _ask_consent() -> None:
    if not sys.stdin.isatty():
        raise JoinError(
            "There is no terminal on which to ask for your consent. Add --yes to accept the terms."
        )
    if not typer.confirm("Do you agree?"):
        print("Nothing was sent.")
        raise typer.Exit(1)
