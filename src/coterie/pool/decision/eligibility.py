"""Decides which machines a job may use at all, given `--on`, renting and versions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Site:
    """The machine of a device."""

    machine: str = ""  # its name
    host: str = ""  # the SSH destination, if it was added
    is_rented: bool = False
    other_version: str = ""  # of Coterie, if that cannot work with the pool's

    def is_chosen(self, device: str, on: Sequence[str]) -> bool:
        """Return whether a job with these values of `--on` may use one of its devices."""
        return (device in on or self.machine in on) if on else not self.is_rented

    @property
    def version_problem(self) -> str:
        if not self.other_version:
            return ""
        remedy = "Run `coterie pool upgrade`." if self.host else "Install the pool's version there."
        return f"{self.machine} has Coterie {self.other_version}. {remedy}"


def why_excluded(on: Sequence[str], present: Mapping[str, Site], min_devices: int) -> str:
    """Say why a job may not use enough of the present devices, or return "".

    >>> why_excluded(["cloud"], {"desk": Site("desk")}, 1)
    'It runs only on cloud, and waits until that is present.'
    """
    chosen = [site for name, site in present.items() if site.is_chosen(name, on)]
    problems = [site.version_problem for site in chosen if site.other_version]
    if len(chosen) - len(problems) >= min_devices:
        return ""
    if problems:
        return f"It waits, because {problems[0]}"
    if on:
        wanted = "that is" if min_devices == 1 else f"{min_devices} such devices are"
        return f"It runs only on {' or '.join(on)}, and waits until {wanted} present."
    if len(chosen) < len(present):
        return "It waits for your own machines, because a job uses rented ones only with --on."
    return ""
