"""Keeps this machine available to the owners that it is paired with, for one run at a time."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field

from coterie.machine.child_process import start_process
from coterie.transport.pairing.discovery import Browser
from coterie.transport.pairing.exchange import Grant, Refused, Request, request_grant
from coterie.transport.pairing.store import PairingStore, StoredPairing

POLL_S = 2.0
BROWSE_S = 30.0  # A new browser also uses the interfaces that have come up in the meantime.
CHECK_S = 30.0  # between two checks whether a new run has replaced the agent's
MIN_RETRY_S, MAX_RETRY_S = 10.0, 600.0
LEAVE_TIMEOUT_S = 60.0
# With -P, files in the working folder cannot shadow installed modules.
JOIN_COMMAND = (sys.executable, "-P", "-m", "coterie.cli", "join")


def retry_delay_s(previous_delay_s: float, worked_s: float) -> float:
    """Return how long to wait before joining the same run again.

    >>> [retry_delay_s(delay_s, worked_s=5) for delay_s in (0, 10.0, 400)], retry_delay_s(80, 900)
    ([10.0, 20.0, 600.0], 10.0)
    """
    if worked_s > MAX_RETRY_S:
        return MIN_RETRY_S
    return min(max(MIN_RETRY_S, 2 * previous_delay_s), MAX_RETRY_S)


@dataclass
class StayingMachine:
    """Looks for the runs of paired owners, and starts a new agent process for each."""

    store: PairingStore
    request: Request
    tell: Callable[[str], object]
    clock: Callable[[], float] = time.monotonic
    _delays_s: dict[str, float] = field(default_factory=dict)  # by run ID
    _retry_at_s: dict[str, float] = field(default_factory=dict)
    _reported: set[tuple[str, str]] = field(default_factory=set)

    def run(self) -> None:
        """Take part in runs until all pairings have been revoked."""
        while owners := self.store.pairings("owner"):
            with ExitStack() as stack:
                needs_discovery = not all(owner.endpoint for owner in owners)
                browser = stack.enter_context(closing(Browser())) if needs_discovery else None
                until_s = self.clock() + BROWSE_S
                while self.clock() < until_s and self.store.pairings("owner") == owners:
                    self.poll(browser.endpoints() if browser else ())
                    time.sleep(POLL_S)

    def poll(self, discovered: Sequence[str]) -> None:
        """Take part in the first run that proves to belong to a paired owner, if there is one."""
        for owner in self.store.pairings("owner"):
            for endpoint in [owner.endpoint] if owner.endpoint else discovered:
                grant = self._request_grant(owner, endpoint)
                if grant and self.clock() >= self._retry_at_s.get(grant.run_id, 0.0):
                    self._take_part(owner, endpoint, grant)
                    return

    def _request_grant(self, owner: StoredPairing, endpoint: str) -> Grant | None:
        try:
            return request_grant(endpoint, (owner.id, owner.keys), self.request)
        except Refused as refusal:
            is_rejected = refusal.reason in ("unknown", "wrong", "version")
            if is_rejected and (owner.id, endpoint) not in self._reported:
                self._reported.add((owner.id, endpoint))
                self.tell(
                    str(refusal)
                    if refusal.reason == "version"
                    else f"The run at {endpoint} does not belong to {owner.peer.name}, or the "
                    "pairing has been revoked there."
                )
            return None

    def _take_part(self, owner: StoredPairing, endpoint: str, grant: Grant) -> None:
        self.tell(f"Joining the run of {owner.peer.name} at {endpoint}.")
        began_s = self.clock()
        try:
            exit_code = self._run_agent(owner, endpoint, grant)
            problem = f"The agent has ended with exit code {exit_code}." if exit_code else ""
        except OSError as error:
            problem = f"Cannot start an agent in {owner.folder}: {error.strerror}."
        delay_s = retry_delay_s(self._delays_s.get(grant.run_id, 0.0), self.clock() - began_s)
        self._delays_s[grant.run_id] = delay_s
        self._retry_at_s[grant.run_id] = self.clock() + delay_s
        if self.store.find("owner", owner.id) != owner:  # New options may solve the problem.
            del self._retry_at_s[grant.run_id]
        elif problem:
            self.tell(f"{problem} If the run continues, it is tried again in {delay_s:.0f} s.")
        else:
            self.tell("Waiting for the next run.")

    def _run_agent(self, owner: StoredPairing, endpoint: str, grant: Grant) -> int:
        """Run an agent until it ends, its pairing changes, or another run replaces its run."""
        command = [*JOIN_COMMAND, endpoint, "--key=-", *owner.arguments]
        agent = start_process(command, cwd=owner.folder, stdin=subprocess.PIPE, text=True)
        try:
            assert agent.stdin is not None
            with suppress(OSError), agent.stdin:  # Other users could read a command line.
                print(grant.key, file=agent.stdin)
            check_s = self.clock() + CHECK_S
            while agent.poll() is None and self.store.find("owner", owner.id) == owner:
                with suppress(subprocess.TimeoutExpired):
                    agent.wait(POLL_S)
                if self.clock() >= check_s and agent.poll() is None:
                    if self._is_replaced(owner, endpoint, grant.run_id):
                        self.tell(f"{owner.peer.name} has started another run instead of this one.")
                        return 0
                    check_s = self.clock() + CHECK_S
        finally:
            _stop(agent)
        return agent.returncode

    def _is_replaced(self, owner: StoredPairing, endpoint: str, run_id: str) -> bool:
        """Check whether only other runs of the owner respond. An agent would wait for its own."""
        grants = [self._request_grant(owner, endpoint)]
        if not (owner.endpoint or (grants[0] and grants[0].run_id == run_id)):
            with closing(Browser()) as browser:
                time.sleep(POLL_S)
                grants += [self._request_grant(owner, each) for each in browser.endpoints()]
        run_ids = {grant.run_id for grant in grants if grant}
        return bool(run_ids) and run_id not in run_ids


def _stop(agent: subprocess.Popen[str]) -> None:
    try:
        agent.terminate()
        with suppress(subprocess.TimeoutExpired):
            agent.wait(LEAVE_TIMEOUT_S)
    finally:
        agent.kill()
        agent.wait()
