"""Ends a run whose agents keep failing before it has begun.

A run normally waits for other machines. On Kubernetes, each new agent would fail in the same way.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from coterie.cluster.transport.control.messages import LeaveRequest
from coterie.runs.folder.run_folder import RunRefused
from coterie.runs.log.event_text import Event, EventCallback

MAX_FAILURES = 3  # of one agent


@contextmanager
def ending_failed_starts(screen: AbstractContextManager[EventCallback]) -> Iterator[EventCallback]:
    """Yield a screen that raises RunRefused once no agent can be expected to start."""
    num_failures = Counter[str]()
    may_start: dict[str, bool] = {}
    has_begun = False

    def show(event: Event) -> None:
        nonlocal has_begun
        on_screen({**event})
        has_begun |= event["kind"] in ("decision", "homes", "progress")
        if has_begun or event["kind"] != "agent":
            return
        name, reason = event["member"], event.get("reason", "")
        is_gone = event["state"] in ("lost", "refused", "left")
        num_failures[name] += is_gone and reason != LeaveRequest.REASON
        may_start[name] = not is_gone and (event["state"] == "ready" or not num_failures[name])
        if is_gone and num_failures[name] >= MAX_FAILURES and not any(may_start.values()):
            raise RunRefused(
                f"Training cannot start, because all agents have failed. The last error of {name} "
                f"was: {reason.removeprefix(f'{name}: ').rstrip('.')}. Correct this, delete the "
                "Job, and apply the manifests again."
            )

    with screen as on_screen:
        yield show
