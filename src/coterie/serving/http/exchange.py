"""Sends what a request comes to: an answer, or why there is none."""

from __future__ import annotations

from collections.abc import Awaitable

from coterie.serving.figures import ServingFigures
from coterie.serving.http.answer import (
    WRITE_AT_ONCE,
    Answer,
    Send,
    refusal_answer,
    send_answer,
    send_early_answer,
)
from coterie.serving.http.body import ClientLeft, Message, Receive
from coterie.serving.http.refusal import EarlyRefusal, Refusal


async def send_or_refuse(
    awaited: Awaitable[Answer],
    scope: Message,
    figures: ServingFigures,
    receive: Receive,
    send: Send,
) -> None:
    """Send an answer once it is there, or why the request is refused."""
    try:
        answer = await awaited
    except ClientLeft:
        return
    except Refusal as refusal:
        answer = refusal_answer(refusal)
        figures.num_by_status[refusal.status] += 1
        if isinstance(refusal, EarlyRefusal):
            await send_early_answer(answer, receive, send)
            return
    write_at_once = scope.get(WRITE_AT_ONCE)
    if write_at_once is None or not write_at_once(scope, answer):
        await send_answer(answer, send)
