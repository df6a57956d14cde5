"""Emulates unequal hosts on one machine, for benchmarks and tests.

`testbed` limits the cores and bandwidth of hosts that share this machine's files.
`isolated_bed` makes them separate machines, and adds delay, loss, NAT and everyday faults.
"""

from benchmarks.testbed.figures import BedOff, Figure, check, measure, table
from benchmarks.testbed.hosts import Bed, Host, sweep, testbed
from benchmarks.testbed.isolated import IsolatedBed, isolated_bed
from benchmarks.testbed.links import BedError, Traffic, why_unshaped
from benchmarks.testbed.plain_tcp import round_trip_s, tcp_transfer_s
from benchmarks.testbed.programs import Program
from benchmarks.testbed.switched_links import why_not_isolated

__all__ = [
    "Bed",
    "BedError",
    "BedOff",
    "Figure",
    "Host",
    "IsolatedBed",
    "Program",
    "Traffic",
    "check",
    "isolated_bed",
    "measure",
    "round_trip_s",
    "sweep",
    "table",
    "tcp_transfer_s",
    "testbed",
    "why_not_isolated",
    "why_unshaped",
]
