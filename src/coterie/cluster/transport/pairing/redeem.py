"""Finds the run that has issued a code, and exchanges the code for its join key."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from itertools import chain, islice

from coterie.cluster.transport.connection.multicast import DISCOVERY_VARIABLE
from coterie.cluster.transport.pairing.codes import Code
from coterie.cluster.transport.pairing.discovery import Browser
from coterie.cluster.transport.pairing.exchange import (
    Grant,
    NoResponse,
    Refused,
    Request,
    request_grant,
)
from coterie.errors import JoinError
from coterie.machine.network.obstacles import discovery_obstacle

SEARCH_S = 10.0
FURTHER_SEARCH_S = 3.0  # after a refusal, for another run that has drawn the same number
POLL_S = 0.05
RETRY_S = 0.5
MAX_MISSES = 6  # A starting run is briefly unreachable while its coordinator takes over the port.
MAX_RUNS = 4  # Each of them could be an impostor who tests one guess.
# A run that has not issued the code can also give these reasons. The most helpful ones come first.
UNCERTAIN_REASONS = (
    "version",
    "busy",
    "locked",
    "ended",
    "unreachable",
    "wrong",
    "unknown",
    "closed",
)
OnWait = Callable[[str], object]  # receives the workload of a run that is still starting


def redeem(
    code: Code, endpoints: Iterable[str], request: Request, on_wait: OnWait = lambda workload: None
) -> tuple[str, Grant]:
    """Return the endpoint that accepts a code and its grant, or raise JoinError.

    While a run is starting, this calls `on_wait` and tries again, which costs no attempt.
    """
    refusals = []
    starting = set[str]()
    misses: dict[str, int] = {}  # the endpoints to try again, with their failed connections
    for at in chain(islice(endpoints, MAX_RUNS), _repeated(misses)):
        try:
            return at, request_grant(at, code, request)
        except Refused as refusal:
            # The takeover of the port can also refuse or close the very first connection.
            may_be_starting = at in starting or isinstance(refusal.__cause__, ConnectionError)
            if refusal.reason == "starting":
                starting.add(at)
                misses[at] = 0
                on_wait(refusal.workload)
            elif refusal.reason not in UNCERTAIN_REASONS:
                raise
            elif may_be_starting and isinstance(refusal, NoResponse):
                misses[at] = misses.get(at, 0) + 1
                if misses[at] == MAX_MISSES:
                    del misses[at]
                    refusals.append(Refused("ended", at) if at in starting else refusal)
            else:
                misses.pop(at, None)
                refusals.append(refusal)
    if refusals:
        raise min(refusals, key=lambda each: UNCERTAIN_REASONS.index(each.reason))
    raise JoinError(
        f"No run on this network has a code with the number {code.number}. Check the code, and "
        f"that the run has not ended. {discovery_obstacle()} To join without multicast, or from "
        "another network, add --at with the address that the run printed."
    )


def _repeated(endpoints: Iterable[str]) -> Iterator[str]:
    """Yield the endpoints in turn, until the caller has removed them all."""
    while remaining := list(endpoints):
        yield from remaining
        time.sleep(RETRY_S)


def discover_and_redeem(
    code: Code, request: Request, search_s: float, on_wait: OnWait = lambda workload: None
) -> tuple[str, Grant]:
    """Find the run on the local network, and exchange an invitation code for its join key."""
    with closing(Browser()) as browser:
        if not browser.is_active:
            raise JoinError(
                f"This machine cannot search for runs, because {DISCOVERY_VARIABLE} is off or "
                "multicast is unavailable. Add --at with the address that the run printed."
            )
        return redeem(code, _discovered(browser, code.number, search_s), request, on_wait)


def _discovered(browser: Browser, number: int, search_s: float) -> Iterator[str]:
    tried = set[str]()
    until_s = time.monotonic() + search_s
    while (found := set(browser.endpoints(number)) - tried) or time.monotonic() < until_s:
        for endpoint in sorted(found):
            tried.add(endpoint)
            until_s = time.monotonic() + FURTHER_SEARCH_S
            yield endpoint
        time.sleep(POLL_S)
