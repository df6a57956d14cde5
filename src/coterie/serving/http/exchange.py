"""Tells a client why its request has no answer."""

from __future__ import annotations

from coterie.serving.figures import ServingFigures
from coterie.serving.http.answer import Send, refusal_answer, send_answer, send_early_answer
from coterie.serving.http.body import Receive
from coterie.serving.http.refusal import EarlyRefusal, Refusal


async def send_refusal(
    refusal: Refusal, figures: ServingFigures, receive: Receive, send: Send
) -> None:
    """Count a refusal, and send it."""
    figures.num_by_status[refusal.status] += 1
    if isinstance(refusal, EarlyRefusal):
        await send_early_answer(refusal_answer(refusal), receive, send)
    else:
        await send_answer(refusal_answer(refusal), send)
