"""Requests samples from the data source, and measures the link that they cross."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from coterie.errors import UserCodeError
from coterie.tasks.sharing.codec import decode, digest_of, encode
from coterie.tasks.sharing.packing import unpack

MIN_WINDOW = 2
FIRST_WINDOW = 4
MAX_WINDOW = 24  # Requests of 1 MB then fill 1 Gbit/s at a round trip of over 100 ms.
MAX_QUEUE_S = 0.2  # Prefetching delays an urgent request, and other traffic, by about this much.
DECAY = 0.9  # of earlier transfer times, at each request


@dataclass(eq=False)
class RemoteStore:
    """The address of a dataset at the source, and what this machine knows about it."""

    address: dict[str, Any]
    num_samples: int
    sample_bytes: int
    varies: bool  # whether its samples are random, so that each read is a request
    is_reused: bool  # whether later epochs use the same indices
    num_cached: int = 0
    transfer_s: float = 0.0
    num_transferred: float = 0.0

    @property
    def cost_s(self) -> float:
        """The expected seconds of transfer per sample, apart from those within a step."""
        if self.varies or not self.num_transferred:
            return 0.0
        hit_rate = min(1.0, self.num_cached / self.num_samples) if self.is_reused else 0.0
        return (1 - hit_rate) * self.transfer_s / self.num_transferred


class SourceLink:
    """Blocking requests, of which several threads may each have one in flight.

    Args:
        send: Sends a request and returns the response, which is empty while the source is loading.
    """

    def __init__(self, send: Callable[[bytes], bytes]) -> None:
        self.window = FIRST_WINDOW  # the number of requests that keep the link full
        self._send = send
        self._latency_s = math.inf  # of the fastest request
        self._last_response_s = 0.0

    def describe(self, key: str, wants_contents: bool = False) -> dict[str, Any]:
        """Return the source's description of some data, or the summary of its contents."""
        return self._request({"key": key, "wants_contents": wants_contents})[0]

    def fetch(
        self,
        store: RemoteStore,
        indices: Sequence[int],
        is_urgent: bool,
        known: Mapping[int, bytes],
    ) -> dict[int, bytes]:
        """Return encoded samples by index, or none if they turn out to vary.

        The source sends a sample that is `known` only if its own differs.
        """
        digests = {index: digest_of(sample) for index, sample in known.items()}
        wanted = {"rng_states": None, "is_prefetch": not is_urgent, "known": digests}
        response = self._request_samples(store, indices, wanted)
        if store.varies:
            return {}
        received = zip(indices, _split(response), strict=True)
        return {index: sample or known.get(index, b"") for index, sample in received}

    def draw(
        self, store: RemoteStore, indices: Sequence[int], rng_states: Any
    ) -> tuple[list[bytes], Any]:
        """Return random samples that were drawn with these generator states, and the new states."""
        response = self._request_samples(store, indices, {"rng_states": rng_states})
        return list(_split(response)), response["rng_states"]

    def _request_samples(
        self, store: RemoteStore, indices: Sequence[int], wanted: dict[str, Any]
    ) -> dict[str, Any]:
        request = store.address | wanted | {"indices": np.array(indices, np.int64)}
        response, seconds = self._request(request)
        if "error" in response:
            key = store.address["key"]
            raise UserCodeError(f"The first machine could not send {key}: {response['error']}")
        if "varies" in response:
            store.varies = True
        if seconds is not None:
            store.transfer_s = DECAY * store.transfer_s + self._record(seconds)
            store.num_transferred = DECAY * store.num_transferred + len(indices)
        return response

    def _record(self, seconds: float) -> float:
        """Adapt the window, and return the part of a request's time that others cannot hide."""
        is_queued = seconds > MAX_QUEUE_S + 2 * self._latency_s
        self.window = min(MAX_WINDOW, max(MIN_WINDOW, self.window + (-1 if is_queued else 1)))
        before_s, self._last_response_s = self._last_response_s, time.monotonic()
        own_s = min(seconds - self._latency_s, self._last_response_s - before_s)
        return max(own_s, seconds / MAX_WINDOW)

    def _request(self, request: dict[str, Any]) -> tuple[dict[str, Any], float | None]:
        """Return the response, and its duration unless the source had to start first."""
        body = encode(request)
        began_s = time.monotonic()
        was_ready = True
        while not (response := self._send(body)):
            was_ready = False
        seconds = time.monotonic() - began_s
        self._latency_s = min(self._latency_s, seconds)
        return decode(response), seconds if was_ready else None


def _split(response: dict[str, Any]) -> Iterator[bytes]:
    data = memoryview(response["samples"])
    spans = pairwise(accumulate(response["sizes"].tolist(), initial=0))
    for (start, stop), is_packed in zip(spans, response["is_packed"].tolist(), strict=True):
        yield unpack(data[start:stop]) if is_packed else bytes(data[start:stop])
