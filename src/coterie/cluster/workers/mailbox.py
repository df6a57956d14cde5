"""Holds the outputs that pass through an agent, until the command that needs one takes it."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from coterie.errors import Aborted


class Mailbox:
    """Outputs by their tickets. One may arrive before its command, after it, or twice."""

    def __init__(self) -> None:
        self._outputs: dict[int, asyncio.Future[Sequence[Any] | None]] = {}
        self._turns = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._oldest = 0

    def put(self, ticket: int, frames: Sequence[Any]) -> None:
        """Store an output, unless it is outdated or already here."""
        if ticket >= self._oldest and not (output := self._output(ticket)).done():
            output.set_result(frames)

    async def take(self, ticket: int) -> Sequence[Any]:
        """Wait for an output. The coordinator watches its sender, so there is no deadline here."""
        try:
            frames = await self._output(ticket) if ticket >= self._oldest else None
        finally:
            self._outputs.pop(ticket, None)
        if frames is None:
            raise Aborted("the coordinator has abandoned the command")
        return frames

    async def take_in_turn(self, command: str, ticket: int) -> Sequence[Any]:
        """Wait until earlier calls of a command have their inputs, which may take another route."""
        async with self._turns[command]:
            return await self.take(ticket)

    def drop_before(self, ticket: int) -> None:
        """Forget earlier outputs, and abort the commands that still wait for them."""
        self._oldest = max(self._oldest, ticket)
        for outdated in [each for each in self._outputs if each < self._oldest]:
            if not (output := self._outputs.pop(outdated)).done():
                output.set_result(None)

    def _output(self, ticket: int) -> asyncio.Future[Sequence[Any] | None]:
        if ticket not in self._outputs:
            self._outputs[ticket] = asyncio.Future()
        return self._outputs[ticket]
