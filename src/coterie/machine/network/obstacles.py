"""Names what usually keeps a machine from finding or reaching a run, on each operating system."""

from __future__ import annotations

import platform
import sys

from coterie.machine.network.addresses import doctor_advice, is_loopback, split_host_port

MACOS_PERMISSION = (
    "macOS may be denying access to the local network. Allow your terminal in System Settings > "
    "Privacy & Security > Local Network."
)
WSL_REMEDY = "set networkingMode=mirrored in .wslconfig, and restart WSL."


def _is_wsl() -> bool:
    return sys.platform == "linux" and "microsoft-standard" in platform.release()


def discovery_obstacle() -> str:
    """Return the likely reason why this machine does not find a run on its local network."""
    if _is_wsl():
        return f"WSL's NAT blocks multicast. To turn it off, {WSL_REMEDY}"
    if sys.platform == "darwin":
        return MACOS_PERMISSION
    if sys.platform == "win32":
        return (
            "Windows Firewall may be blocking multicast. Mark the network as private, and allow "
            "Python on private networks."
        )
    return "A firewall on either machine may be blocking multicast. Allow UDP port 5353."


def connection_obstacle(host: str, port: int) -> str:
    """Return the likely reasons why this machine cannot connect to a run, or "" if it has none.

    The run's system is unknown until it responds, so the text covers all of them.
    """
    if is_loopback(host):
        if _is_wsl():
            return (
                f"Behind WSL's NAT, {host} does not lead to Windows. To change that, {WSL_REMEDY}"
            )
        return ""
    on_the_run = (
        f"A firewall on the run's machine may be blocking TCP port {port}, as Windows does by "
        f"default, so allow that port. If the run is behind WSL's NAT, {WSL_REMEDY}"
    )
    if sys.platform == "darwin":
        return f"{MACOS_PERMISSION} {on_the_run}"
    return on_the_run


def unreachable_advice(endpoint: str) -> str:
    """Return the sentences that end an error about a run which has never responded."""
    try:
        obstacle = connection_obstacle(*split_host_port(endpoint))
    except ValueError:
        obstacle = ""
    return f"{obstacle} {doctor_advice(endpoint)}".lstrip()
