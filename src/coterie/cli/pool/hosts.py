"""The commands that add, upgrade and remove a pool's machines through SSH."""

from __future__ import annotations

import ipaddress
import shlex
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

import typer

import coterie
from coterie.cli.machines.machine_options import YieldAbove
from coterie.cli.option_groups import expand_options
from coterie.cli.output import AsJson, command_output
from coterie.errors import JobError
from coterie.machine.compute.gpu_use import YIELD_ABOVE, check_share

if TYPE_CHECKING:
    from coterie.pool.hosts.records import Host

STILL_BILLED = "The machine is billed until you shut it down."


@dataclass(frozen=True)
class HostOptions:
    """The options of `pool add`."""

    name: Annotated[
        str,
        typer.Option("--name", metavar="NAME", help="Its name in the pool. Defaults to the host."),
    ] = ""
    python: Annotated[
        str, typer.Option(metavar="PATH", help="The interpreter with PyTorch on that machine.")
    ] = ""
    folder: Annotated[
        str,
        typer.Option(
            metavar="PATH",
            help="Where to keep the installation and the jobs' files on that machine. Defaults to "
            "`~/.local/share/coterie`.",
        ),
    ] = ""
    env: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=VALUE", help="A variable for that machine. Can be repeated."),
    ] = None
    memory: Annotated[
        str, typer.Option(metavar="SIZE", help="Lend at most this much memory, such as `8GB`.")
    ] = ""
    threads: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="The number of threads of each agent.")
    ] = None
    pause_when: Annotated[
        str, typer.Option(metavar="COMMAND", help="Pause while this shell command succeeds there.")
    ] = ""
    yield_above: YieldAbove = YIELD_ABOVE
    rented: Annotated[
        bool, typer.Option("--rented", help="Use it only for jobs that name it with `--on`.")
    ] = False
    when_idle: Annotated[
        str,
        typer.Option(
            metavar="COMMAND",
            help="Run this shell command there once the machine has had no job or no tunnel for "
            "`--idle-minutes`.",
        ),
    ] = ""
    idle_minutes: Annotated[
        float, typer.Option(metavar="N", min=0.1, help="The time until `--when-idle` runs.")
    ] = 15


@expand_options(HostOptions)
def add(
    destination: Annotated[
        str,
        typer.Argument(
            metavar="SSH_HOST",
            help="The machine as `ssh` takes it: an alias, `USER@HOST` or `ssh://USER@HOST:PORT`.",
        ),
    ],
    options: HostOptions,
    as_json: AsJson = False,
) -> None:
    """Install Coterie on a machine through SSH, and add it to the pool.

    The machine needs Linux or macOS, Python and PyTorch. Repeat the command to replace its options.

        coterie pool add me@laptop
        coterie pool add cloud --rented --when-idle 'sudo poweroff'
    """
    with command_output(as_json) as write_output:
        from coterie.pool.hosts import installation
        from coterie.pool.queue import Queue
        from coterie.runs.log.event_text import printable

        wanted = _wanted_host(destination, options)
        try:
            installation.check_pool(queue := Queue())
            host = installation.complete(queue, wanted)
            write_output(None, [f"Installing Coterie {coterie.__version__} on {host.name}."])
            host = installation.install(queue, host)
            devices = installation.await_devices(queue, host)
        except JobError as error:
            raise JobError(f"{error}\n{STILL_BILLED}" if options.rented else str(error)) from None
        labels = [each["label"] for each in devices]
        lines = [f"{host.name} has joined the pool with {', '.join(labels)}, using {host.python}."]
        lines += [printable(each["unused_gpus"]) for each in devices if each.get("unused_gpus")]
        if options.rented:
            lines.append(f"To use it, run: coterie submit --on {host.name} COMMAND")
        else:
            program = shlex.quote(f"{host.folder}/coterie")
            lines.append(f"To take it back for a while, run this there: {program} pause")
        if options.rented and not options.when_idle:
            lines.append(f"{STILL_BILLED} --when-idle can do that for you.")
        write_output({"name": host.name, "folder": host.folder, "devices": labels}, lines)


def _wanted_host(destination: str, options: HostOptions) -> Host:
    from coterie.cluster.transport.control.admission import to_agent_name
    from coterie.machine.compute.memory_limit import parse_size
    from coterie.pool.hosts.records import Host

    if options.name and to_agent_name(options.name) != options.name:
        raise JobError("A machine's name has up to 64 letters, digits, dots and hyphens.")
    if not all(each.find("=") > 0 for each in options.env or ()):
        raise JobError("--env needs a name and a value, as in --env CUDA_VISIBLE_DEVICES=0.")
    check_share(options.yield_above)
    if options.memory:
        parse_size(options.memory)
    limits = {"memory": options.memory, "threads": options.threads}
    return Host(
        name=options.name or to_agent_name(_host_name(destination)),
        destination=destination,
        python=options.python,
        folder=options.folder,
        is_rented=options.rented,
        when_idle=options.when_idle,
        idle_s=60 * options.idle_minutes,
        pause_when=options.pause_when,
        yield_above=options.yield_above,
        arguments=[f"--{option}={value}" for option, value in limits.items() if value],
        variables=dict(each.split("=", 1) for each in options.env or ()),
    )


def _host_name(destination: str) -> str:
    """Return the default name of a machine.

    >>> [*map(_host_name, ("me@Laptop.local", "ssh://me@192.0.2.7:2222"))]
    ['Laptop', '192.0.2.7']
    """
    host = destination.rpartition("@")[2]
    with suppress(ValueError):
        if destination.startswith("ssh://"):
            host = urlsplit(destination).hostname or ""
        return str(ipaddress.ip_address(host))
    return host.partition(".")[0]


def upgrade(
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NAME]...", help="Defaults to all added machines."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Install the pool's version of Coterie on the added machines.

    Each machine changes to that version once its running jobs have ended or saved.
    """
    with command_output(as_json) as write_output:
        from coterie.pool.hosts import installation
        from coterie.pool.hosts.records import Hosts
        from coterie.pool.queue import Queue

        installation.check_pool(queue := Queue())
        hosts = Hosts(queue.folder)
        outdated = [each for each in hosts.all() if each.version != coterie.__version__]
        chosen = [*map(hosts.find, names)] if names else outdated
        errors = []
        for host in chosen:
            write_output(None, [f"Installing Coterie {coterie.__version__} on {host.name}."])
            try:
                installation.install(queue, host)
            except JobError as error:
                errors.append(str(error))
        if errors:
            raise JobError("\n".join([*errors, "Repeat this command for these machines."]))
        lines = [f"{each.name} has Coterie {each.version}." for each in hosts.all()]
        result = {"upgraded": [each.name for each in chosen]}
        write_output(result, lines or ["No machine was added with `coterie pool add`."])


def remove(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name or the SSH host.")],
    force: Annotated[
        bool, typer.Option("--force", help="Remove it even if it has a job or unsent files.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Take an added machine out of the pool, and uninstall Coterie there."""
    with command_output(as_json) as write_output:
        from coterie.pool.hosts import installation
        from coterie.pool.hosts.records import Hosts
        from coterie.pool.queue import Queue

        host = Hosts((queue := Queue()).folder).find(name)
        lines = [f"{host.name} has left the pool."]
        if problem := installation.remove(queue, host, force):
            lines.append(f"Its folder {host.folder} remains. {problem}")
        if host.is_rented:
            lines.append(STILL_BILLED)
        write_output({"name": host.name, "is_uninstalled": not problem}, lines)
