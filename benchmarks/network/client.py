"""Sends requests to a server of the toy model, and judges each response."""

from __future__ import annotations

import http.client
import json
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import closing

import numpy as np

from benchmarks.network.faults import FIRST
from benchmarks.testbed import IsolatedBed

PORT = 8080
BURST_INTERVAL_S = 1.0
MAX_OPEN_REQUESTS = 64
# A request waits up to a minute for a stage, and two more minutes if that stage is then lost.
RESPONSE_LIMIT_S = 190.0


def predict(weights: Mapping[str, np.ndarray], x_D: np.ndarray) -> np.ndarray:
    for layer in range(len(weights) // 2):
        x_D = np.tanh(weights[f"{layer}.weight"] @ x_D + weights[f"{layer}.bias"])
    return x_D


def problem_of(status: int, retry_after: str | None, body: bytes, y_D: np.ndarray) -> str | None:
    """Return what is wrong with a response, unless it is right or a clear error to retry."""
    try:
        content = json.loads(body)
        if status == 200:
            got_BD = np.array(content["predictions"])
            is_right = got_BD.shape == (1, len(y_D)) and np.allclose(got_BD[0], y_D, atol=1e-4)
            return None if is_right else "A request got a wrong prediction."
        if content["error"] and (status == 502 or (status == 503 and retry_after)):
            return None
    except ValueError, KeyError, TypeError:
        pass
    return f"A request got status {status} with {body[:300]!r}."


class Client:
    """Sends one request for each host every second, so that every replica has work.

    It runs on the first machine, and `awake_s` is a clock that stops while that machine sleeps.
    """

    def __init__(
        self, bed: IsolatedBed, weights: Mapping[str, np.ndarray], awake_s: Callable[[], float]
    ) -> None:
        self.successes_s: list[float] = []
        self.statuses = Counter[int]()
        self._bed, self._weights, self._awake_s = bed, weights, awake_s
        self._problems: list[str] = []
        self._open: dict[threading.Thread, float] = {}
        self._stopped = threading.Event()
        self._sender = threading.Thread(target=self._send_bursts, daemon=True)
        self._sender.start()

    def problem(self) -> str | None:
        if self._awake_s() - self.oldest_open_s() > RESPONSE_LIMIT_S:
            return f"A request got no response within {RESPONSE_LIMIT_S:g} s."
        return next(iter(self._problems), None)

    def oldest_open_s(self) -> float:
        """Return when the oldest request without a response was sent, or the present time."""
        return min(self._open.copy().values(), default=self._awake_s())

    def responses_by_replica(self) -> dict[str, float]:
        text = self._request("GET", "/metrics", None, RESPONSE_LIMIT_S)[2].decode()
        found = re.findall(r'coterie_replica_answers_total\{.*replica="(.*?)".*\} (\S+)', text)
        return {name: float(count) for name, count in found}

    def stop(self) -> None:
        self._stopped.set()
        self._sender.join()

    def _send_bursts(self) -> None:
        generator, width = np.random.default_rng(0), len(self._weights["0.bias"])
        while not self._stopped.wait(BURST_INTERVAL_S):
            for _ in range(min(len(self._bed.hosts), MAX_OPEN_REQUESTS - len(self._open))):
                x_D = generator.normal(size=width).round(3)
                thread = threading.Thread(target=self._check_request, args=(x_D,), daemon=True)
                self._open[thread] = self._awake_s()
                thread.start()

    def _check_request(self, x_D: np.ndarray) -> None:
        body = json.dumps({"instances": [x_D.tolist()]})
        try:
            response = self._request("POST", "/v1/models/toy:predict", body, None)
            self.statuses[response[0]] += 1
            if problem := problem_of(*response, predict(self._weights, x_D)):
                self._problems.append(problem)
            elif response[0] == 200:
                self.successes_s.append(time.time())
        except (OSError, http.client.HTTPException) as error:
            self._problems.append(f"A request failed with {error!r}.")
        finally:
            del self._open[threading.current_thread()]

    def _request(
        self, method: str, path: str, body: str | None, timeout_s: float | None
    ) -> tuple[int, str | None, bytes]:
        connection = http.client.HTTPConnection("127.0.0.1", PORT, timeout=timeout_s)
        with closing(connection), self._bed.inside(FIRST):
            connection.request(method, path, body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, response.getheader("Retry-After"), response.read()
