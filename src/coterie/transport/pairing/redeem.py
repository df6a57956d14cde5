"""Finds the run that has issued a code, and exchanges the code for its join key."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import islice

from coterie.errors import JoinError
from coterie.transport.connection.multicast import DISCOVERY_VARIABLE
from coterie.transport.pairing.codes import Code
from coterie.transport.pairing.discovery import Browser
from coterie.transport.pairing.exchange import Grant, Refused, Request, request_grant

SEARCH_S = 10.0
FURTHER_SEARCH_S = 3.0  # after a refusal, for another run that has drawn the same number
POLL_S = 0.05
MAX_RUNS = 4  # Each of them could be an impostor who tests one guess.
# A run that has not issued the code can also give these reasons. The most helpful ones come first.
UNCERTAIN_REASONS = ("version", "busy", "locked", "unreachable", "wrong", "unknown", "closed")


def redeem(code: Code, endpoints: Iterable[str], request: Request) -> tuple[str, Grant]:
    """Return the endpoint that accepts a code and its grant, or raise JoinError."""
    refusals = []
    for at in islice(endpoints, MAX_RUNS):
        try:
            return at, request_grant(at, code, request)
        except Refused as refusal:
            if refusal.reason not in UNCERTAIN_REASONS:
                raise
            refusals.append(refusal)
    if refusals:
        raise min(refusals, key=lambda each: UNCERTAIN_REASONS.index(each.reason))
    raise JoinError(
        f"No run on this network has a code with the number {code.number}. Check the code, and "
        "that the run has not ended. If the run is on another network, or multicast is blocked, "
        "add --at with the address that the run printed."
    )


def discover_and_redeem(code: Code, request: Request, search_s: float) -> tuple[str, Grant]:
    """Find the run on the local network, and exchange an invitation code for its join key."""
    with closing(Browser()) as browser:
        if not browser.is_active:
            raise JoinError(
                f"This machine cannot search for runs, because {DISCOVERY_VARIABLE} is off or "
                "multicast is unavailable. Add --at with the address that the run printed."
            )
        return redeem(code, _discovered(browser, code.number, search_s), request)


def _discovered(browser: Browser, number: int, search_s: float) -> Iterator[str]:
    tried = set[str]()
    remaining_s = search_s
    while remaining_s > 0:
        for endpoint in sorted(set(browser.endpoints(number)) - tried):
            tried.add(endpoint)
            yield endpoint
            remaining_s = FURTHER_SEARCH_S
        time.sleep(POLL_S)
        remaining_s -= POLL_S
