"""Generates text for the requests of an event loop, and notices overload and a model that hangs."""

from __future__ import annotations

import asyncio
import logging
import time
import weakref
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import ExitStack, aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from coterie.errors import Unavailable
from coterie.llm.generation.engine_thread import EngineThread
from coterie.llm.generation.request import Output, Request
from coterie.machine.processes.watchdog import CHECK_S, Watchdog, cpu_clock
from coterie.serving.batching import HANGS, MIN_SILENCE_S, SILENT_WAITS, Overloaded, Stalled
from coterie.serving.figures import GenerationFigures

if TYPE_CHECKING:
    from coterie.serving.models.language_model import LanguageModel

OUTAGE_POLL_S = 0.05
MAX_AT_ONCE = 32  # prompts of one request, so that a large request does not fill the queue

_LOGGER = logging.getLogger("coterie.serving")


@dataclass(eq=False)
class _Client:
    outputs: asyncio.Queue[tuple[int, Output | Exception]] = field(default_factory=asyncio.Queue)
    waiting_since_s: float | None = field(default_factory=time.monotonic)  # until its first token

    def deliver(self, loop: asyncio.AbstractEventLoop, key: int, found: Output | Exception) -> None:
        loop.call_soon_threadsafe(self.outputs.put_nowait, (key, found))


class AsyncEngine:
    """Runs a model's engine in a thread, which ends when nothing refers to this object any more.

    `on_hang` is called with True when the model hangs, and with False if it recovers.
    """

    def __init__(
        self, model: LanguageModel, max_wait_s: float, on_hang: Callable[[bool], object]
    ) -> None:
        self.model = model
        self._max_wait_s = max_wait_s
        self._on_hang = on_hang
        self._thread = EngineThread(model.engine)
        self.close = weakref.finalize(self, self._thread.close)
        self.close.atexit = False
        self.figures = GenerationFigures()  # A server replaces it with its own.
        self._clients: set[_Client] = set()
        min_silence_s = max(MIN_SILENCE_S, SILENT_WAITS * max_wait_s)
        self._watchdog = Watchdog(min_silence_s, cpu_clock(self._thread.thread_id))
        self._is_watching = False

    async def generate(
        self, requests: Mapping[int, Request], on_accepted: Callable[[], object] | None = None
    ) -> AsyncGenerator[tuple[int, Output]]:
        """Yield each output with the key of its request. Closing the generator cancels them all.

        Raises:
            Unavailable: If the model is overloaded or hangs.
        """
        await self._outlast_outage()
        self._check_load()
        client = _Client()
        loop = asyncio.get_running_loop()
        with ExitStack() as stack:
            for key, request in requests.items():
                stack.callback(self._thread.submit(request, partial(client.deliver, loop, key)))
            count = stack.enter_context(self.figures.request())
            self._clients.add(client)
            stack.callback(self._clients.discard, client)
            if not self._is_watching:
                self._watch(-1)
            if on_accepted is not None:
                on_accepted()
            num_open = len(requests)
            while num_open:
                key, output = await client.outputs.get()
                if isinstance(output, Unavailable):
                    raise output
                if isinstance(output, Exception):  # `submit` has refused all invalid requests.
                    raise RuntimeError(str(output)) from output
                client.waiting_since_s = None
                count(key, output.num_prompt_tokens, output.num_cached_tokens)
                self.figures.count_drafts(output.num_drafted_tokens, output.was_drafted)
                num_open -= output.finish_reason is not None
                yield key, output

    async def generate_texts(self, model: LanguageModel, requests: Sequence[Request]) -> list[str]:
        """Return the text of the response to each request for one of the engine's models."""
        responses: list[list[Output]] = [[] for _ in requests]
        numbered = [*enumerate(requests)]
        for start in range(0, len(requests), MAX_AT_ONCE):
            part = dict(numbered[start : start + MAX_AT_ONCE])
            async with aclosing(self.generate(part)) as outputs:
                async for index, output in outputs:
                    responses[index].append(output)
        pairs = zip(requests, responses, strict=True)
        return await asyncio.to_thread(lambda: [model.parse(*each).text for each in pairs])

    async def _outlast_outage(self) -> None:
        engine = self.model.engine
        if engine.outage:
            until_s = time.monotonic() + engine.outage_wait_s
            with self.figures.request():
                while engine.outage and time.monotonic() < until_s:
                    await asyncio.sleep(OUTAGE_POLL_S)

    def _check_load(self) -> None:
        if self._watchdog.is_hung:
            raise Stalled
        if self._thread.num_requests < self.model.engine.max_running:
            return
        # The length of a response is unknown, so the wait is measured instead of predicted.
        now_s = time.monotonic()
        wait_s = max((now_s - (c.waiting_since_s or now_s) for c in self._clients), default=0.0)
        if wait_s > self._max_wait_s:
            raise Overloaded(wait_s, self._max_wait_s)

    def _watch(self, num_steps: int) -> None:
        """Check every second that the engine has made a step or is working on one."""
        was_hung = self._watchdog.is_hung
        if num_steps != self._thread.num_steps:
            self._watchdog.begin(1)
        self._watchdog.check()
        if self._watchdog.is_hung and not was_hung:
            _LOGGER.error(HANGS)
            for client in self._clients:
                client.outputs.put_nowait((0, Stalled()))
        if self._watchdog.is_hung != was_hung:
            self._on_hang(not was_hung)
        self._is_watching = bool(self._clients) or self._watchdog.is_hung
        if self._is_watching:
            asyncio.get_running_loop().call_later(CHECK_S, self._watch, self._thread.num_steps)
