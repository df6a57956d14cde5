"""Forwards a request for generated text, and lets another replica continue it after a failure.

With each token, a replica sends the bytes for the client and a record of its progress. The front
keeps the records without reading them, and sends them to the next replica with the same request.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from dataclasses import dataclass, field

import orjson

from coterie.cluster.transport.data.calls import CallLost
from coterie.serving.http.events import PROGRESS, Emit
from coterie.serving.http.response import Refusal
from coterie.serving.replicas.router import MAX_LOST, MAX_PAUSE_S, ReplicaLoad, ReplicaRouter
from coterie.serving.replicas.wire import Frames, Request, status_of

RETRY_S = 0.5
MAX_CHATS = 4096
MAX_PARSED_BYTES = 1 << 20


@dataclass
class Continuation:
    """A request for generated text, and the progress that replicas have made with it."""

    router: ReplicaRouter
    request: Request
    emit: Emit
    _records: list[bytes] = field(default_factory=list)
    _lost: list[str] = field(default_factory=list)  # the replicas lost since the last token
    _last_record_s: float = 0.0

    async def forward(self) -> Frames:
        """Emit the response's events, and return its end.

        Raises:
            Refusal: With 503 if no replica is available, or 502 if two fail without a new token.
        """
        full: set[str] = set()
        too_small: set[str] = set()  # have refused the request, perhaps for their context
        chat, has_history = _identify_chat(self.request.body)
        cached = self.router.chat_replicas.get(chat, "") if has_history else ""
        while len(self._lost) < MAX_LOST:
            name = await self._choose(cached, avoid={*self._lost, *full, *too_small})
            self._remember(chat, name)
            try:
                response = await self._call(name, self.router.token_routing.loads[name])
            except CallLost as error:
                if error.was_sent:
                    self._lost.append(name)
            else:
                others = self.router.token_routing.loads.keys() - {*self._lost, *too_small, name}
                if (
                    status_of(response) == 400
                    and name not in too_small
                    and self._has_longer_context(others, name)
                ):
                    too_small.add(name)
                    continue
                if status_of(response) != 503:
                    return response
                full.add(name)
                if full >= others:
                    if not self._records or not self._remaining_s():
                        return response
                    await asyncio.sleep(RETRY_S)
                    full.clear()
            self.router.num_retries += 1
        raise Refusal(
            502,
            f"The replicas {' and '.join(self._lost)} stopped while they were computing this "
            "request.",
        )

    def _has_longer_context(self, others: Collection[str], name: str) -> bool:
        tokens = self.router.context_tokens
        return name in tokens and any(tokens.get(each, 0) > tokens[name] for each in others)

    async def _choose(self, cached: str, avoid: Collection[str]) -> str:
        routing = self.router.token_routing
        if cached not in avoid and routing.is_nearly_fastest(cached):
            return cached
        if self._records:
            return await self.router.choose(routing, avoid, self._remaining_s())
        return await self.router.choose(routing, avoid, MAX_PAUSE_S if self._lost else None)

    def _remember(self, chat: int, name: str) -> None:
        replicas = self.router.chat_replicas
        replicas[chat] = name
        replicas.move_to_end(chat)
        if len(replicas) > MAX_CHATS:
            replicas.popitem(last=False)

    async def _call(self, name: str, load: ReplicaLoad) -> Frames:
        num_tokens = 0

        def on_part(frames: Frames) -> None:
            nonlocal num_tokens
            data, record = map(bytes, frames)
            self._last_record_s = time.monotonic()
            if self._records:  # The first record only says that the request was accepted.
                load.add_token(self._last_record_s, is_first=not num_tokens)
                num_tokens += 1
                self._lost.clear()
            self._records.append(record)
            self.emit(data, record)

        progress = [(PROGRESS, b"[%b]" % b",".join(self._records))] if self._records else []
        request = self.request._replace(headers=[*self.request.headers, *progress])
        load.begin(time.monotonic())
        try:
            response = await self.router.call(name, request.frames(), on_part)
        finally:
            load.end(time.monotonic(), has_response=False)
        load.num_answered += status_of(response) == 200
        return response

    def _remaining_s(self) -> float:
        return max(0.0, self._last_record_s + MAX_PAUSE_S - time.monotonic())


def _identify_chat(body: bytes) -> tuple[int, bool]:
    """Return a hash of the messages before a chat's first response, and whether it has one."""
    try:
        request = orjson.loads(body[:MAX_PARSED_BYTES])
        items = request.get("messages") or request["input"]
        items = [{"role": "user", "content": items}] if isinstance(items, str) else items
        # The calls and the reasoning of the Responses API have no role.
        roles = [item.get("role", "assistant") for item in items]
        start = items[: roles.index("assistant")] if "assistant" in roles else items
        settings = [request.get(name) for name in ("model", "system", "instructions")]
        return hash(orjson.dumps([settings, start])), "assistant" in roles
    except ValueError, LookupError, TypeError, AttributeError:  # The replica reports it.
        return 0, False
