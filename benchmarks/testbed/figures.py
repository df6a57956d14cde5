"""Measures the links and cores of a testbed, and compares them with its settings.

All hosts transfer to and from the bridge over TCP at once, and each must also reach its neighbour.
A perfect stream's payload is 4.4% below the link rate, which includes headers. Cores are measured
by a busy loop on all hosts at once, which shows whether the machine has too few.
"""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from benchmarks.testbed import probe
from benchmarks.testbed.links import BedError

if TYPE_CHECKING:
    from benchmarks.testbed.hosts import Bed, Host

TOLERANCE = 0.15
SECONDS = 1.0

Programs = dict[str, "subprocess.Popen[str]"]


@dataclass(frozen=True)
class Figure:
    """The settings of one host, with its measured payload rates and cores.

    >>> from benchmarks.testbed.hosts import Host
    >>> Figure(Host("slow", cores=0.25, mbit=10), up_mbit=9.5, down_mbit=5.0, cores=0.25).faults()
    ('slow: 5 of 10 Mbit/s down',)
    """

    host: Host
    up_mbit: float
    down_mbit: float
    cores: float

    def faults(self, tolerance: float = TOLERANCE) -> tuple[str, ...]:
        """Describe each measurement that deviates by more than `tolerance`."""
        pairs = (
            (self.host.mbit, self.up_mbit, "Mbit/s up"),
            (self.host.mbit, self.down_mbit, "Mbit/s down"),
            (self.host.cores, self.cores, "cores"),
        )
        return tuple(
            f"{self.host.name}: {got:.3g} of {wanted:g} {what}"
            for wanted, got, what in pairs
            if wanted is not None and abs(got / wanted - 1) > tolerance
        )


class BedOff(BedError):
    """A testbed deviates from its settings. `figures` holds the measurements."""

    def __init__(self, faults: Sequence[str], figures: Sequence[Figure], tolerance: float) -> None:
        super().__init__(
            f"The testbed deviates from its settings by more than {tolerance:.0%}: "
            f"{'; '.join(faults)}. Lower the settings, or stop other programs."
        )
        self.figures = tuple(figures)


def check(bed: Bed, tolerance: float = TOLERANCE, seconds: float = SECONDS) -> tuple[Figure, ...]:
    """Measure a testbed for about 3.6 times `seconds`, and raise BedOff if it deviates."""
    figures = measure(bed, seconds)
    faults = [fault for figure in figures for fault in figure.faults(tolerance)]
    if faults:
        raise BedOff([*bed.reservations, *faults], figures, tolerance)
    return figures


def measure(bed: Bed, seconds: float = SECONDS) -> tuple[Figure, ...]:
    """Measure every host, and raise BedError if one cannot be reached."""
    rates, cores = measure_links(bed, seconds), measure_shares(bed, seconds)
    return tuple(Figure(host, *rates[name], cores=cores[name]) for name, host in bed.hosts.items())


def measure_shares(bed: Bed, seconds: float = SECONDS) -> dict[str, float]:
    """Measure each host's CPU seconds per second while all hosts are busy."""
    with _probes(bed, {name: ["spin", str(seconds)] for name in bed.hosts}) as programs:
        for program in programs.values():
            _send_line(program, "")
        return {name: float(_read_result(program)) for name, program in programs.items()}


def measure_links(bed: Bed, seconds: float = SECONDS) -> dict[str, tuple[float, float]]:
    """Measure each host's payload in Mbit/s, up and down, while all hosts transfer."""
    names = list(bed.hosts)
    addresses = {bed.address_of(name): name for name in names}
    num_connections = 2 * len(names)
    with bed.inside():
        server = socket.create_server((bed.address, 0), backlog=num_connections)
    with server:
        server.settimeout(probe.PATIENCE_S + 2 * (seconds + probe.WARM_UP_S))
        port = str(server.getsockname()[1])
        words = {
            name: ["transfer", here, bed.address, port, str(seconds)]
            for here, name in addresses.items()
        }
        with _probes(bed, words) as programs:
            for name, neighbour in zip(names, [*names[1:], names[0]], strict=True):
                _send_line(programs[name], bed.address_of(neighbour))
            up = _serve(server, num_connections, seconds)
            for program in programs.values():
                _send_line(program, "")
            down = {name: float(_read_result(program)) for name, program in programs.items()}
    return {name: (up[here], down[name]) for here, name in addresses.items()}


def table(figures: Sequence[Figure], tolerance: float = TOLERANCE) -> str:
    """Format the figures as a Markdown table.

    >>> from benchmarks.testbed.hosts import Host
    >>> print(table([Figure(Host("a", mbit=10), 9.5, 9.6, 1.0)]).splitlines()[2])
    | a | 10 | 9.5 | 9.6 | - | 1 | yes |
    """
    head = ["| host | Mbit/s | up | down | cores | got | kept |", "|---|---|---|---|---|---|---|"]
    return "\n".join([*head, *(_row(figure, tolerance) for figure in figures)])


def _row(figure: Figure, tolerance: float) -> str:
    host = figure.host
    wanted = ["-" if value is None else f"{value:g}" for value in (host.mbit, host.cores)]
    got = [f"{value:.3g}" for value in (figure.up_mbit, figure.down_mbit, figure.cores)]
    kept = "NO" if figure.faults(tolerance) else "yes"
    return f"| {host.name} | {wanted[0]} | {got[0]} | {got[1]} | {wanted[1]} | {got[2]} | {kept} |"


def _serve(server: socket.socket, num_connections: int, seconds: float) -> dict[str, float]:
    """Serve each host's two connections, and return the Mbit/s received from each address."""
    up_mbit: dict[str, float] = {}

    def answer(connection: socket.socket, peer: str) -> None:
        with connection:
            connection.settimeout(probe.PATIENCE_S)
            if connection.recv(1) == b"\0":
                up_mbit[peer] = probe.receive(connection, seconds)
            else:
                probe.send(connection)

    with ThreadPoolExecutor(num_connections) as pool:
        answers = []
        for _ in range(num_connections):
            try:
                connection, (peer, _) = server.accept()
            except TimeoutError as error:
                raise BedError(
                    "A host cannot reach its neighbour or the bridge. Check whether a firewall "
                    "drops forwarded or incoming packets."
                ) from error
            answers.append(pool.submit(answer, connection, peer))
    for answered in answers:
        answered.result()
    return up_mbit


@contextmanager
def _probes(bed: Bed, words: dict[str, list[str]]) -> Iterator[Programs]:
    """Run the probe on several hosts during the block. Each probe starts when it reads a line."""
    python = [sys.executable, "-I", "-S", probe.__file__]
    pipe = subprocess.PIPE
    programs: Programs = {}
    try:
        for name, given in words.items():
            programs[name] = bed.run(name, [*python, *given], stdin=pipe, stdout=pipe)
        for name, program in programs.items():
            assert program.stdout is not None
            if program.stdout.readline() != "ready\n":
                raise BedError(f"The probe failed to start on {name}.")
        yield programs
    finally:
        for program in programs.values():
            program.kill()
            program.communicate()


def _send_line(program: subprocess.Popen[str], line: str) -> None:
    assert program.stdin is not None
    program.stdin.write(line + "\n")
    program.stdin.flush()


def _read_result(program: subprocess.Popen[str]) -> str:
    assert program.stdout is not None
    line = program.stdout.readline()
    if not line:
        raise BedError("The probe exited without a result.")
    return line
