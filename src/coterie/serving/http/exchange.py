"""Sends what a request comes to: an answer, or why there is none."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable

from coterie.errors import quoted
from coterie.serving.figures import ServingFigures
from coterie.serving.http.answer import (
    CLIENT_LEFT,
    WATCH,
    WRITE_AT_ONCE,
    Answer,
    Send,
    refusal_answer,
    send_answer,
    send_early_answer,
)
from coterie.serving.http.body import ClientLeft, Message, Receive
from coterie.serving.http.refusal import EarlyRefusal, Refusal

_LOGGER = logging.getLogger("coterie.serving")


async def send_or_refuse(
    awaited: Awaitable[Answer],
    scope: Message,
    figures: ServingFigures,
    receive: Receive,
    send: Send,
) -> None:
    """Send an answer once it is there, or why the request is refused."""
    watch = scope.get(WATCH, _ignore)
    watch(True)
    is_early = False
    try:
        answer = await awaited
    except ClientLeft:
        return
    except asyncio.CancelledError as cancelled:
        # The application of a pipeline runs within the front's task, and leaves this to it.
        if WATCH not in scope or CLIENT_LEFT not in cancelled.args:
            raise
        return
    except Refusal as refusal:
        answer, is_early = refusal_answer(refusal), isinstance(refusal, EarlyRefusal)
        figures.num_by_status[refusal.status] += 1
    except Exception as error:
        _LOGGER.exception("a request could not be answered")
        answer = refusal_answer(Refusal(500, f"The server failed to answer: {quoted(error)}"))
        figures.num_by_status[500] += 1
    finally:
        watch(False)
    write_at_once = scope.get(WRITE_AT_ONCE)
    if is_early:
        await send_early_answer(answer, receive, send)
    elif write_at_once is None or not write_at_once(scope, answer):
        await send_answer(answer, send)


def _ignore(is_watching: bool) -> None:
    """Do nothing, because servers such as Ray Serve cancel abandoned requests themselves."""
