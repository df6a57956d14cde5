"""Asks an ASGI application in memory, and a model whose answers are easy to foresee."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass, field
from types import SimpleNamespace

import numpy as np

from coterie.data.samples.arrays import TensorSpec


@dataclass
class SumModel:
    """Answers each row with its sum and with the sum's negative."""

    inputs: tuple = (TensorSpec("input", "FP32", (-1, 3)),)
    outputs: tuple = (TensorSpec("output", "FP32", (-1, 2)),)
    class_names: tuple = ()
    name: str = "sums"
    version: str = "7"
    batch_sizes: list = field(default_factory=list)

    def predict(self, inputs):
        (rows,) = inputs.values()
        self.batch_sizes.append(len(rows))
        sums = np.array([np.sum(row) for row in rows], np.float32)
        return {"output": np.stack([sums, -sums], axis=1)}


def answer_of(app, method, path, body=b"", headers=(), chunk_bytes=1 << 16):
    """The status, headers and body of an answer; `num_read` counts the bytes that it took."""
    return asyncio.run(ask(app, method, path, body, headers, chunk_bytes))


async def ask(app, method, path, body=b"", headers=(), chunk_bytes=1 << 16):
    """As `answer_of`, in a running event loop."""
    body = json.dumps(body).encode() if isinstance(body, dict | list) else body
    chunks = [body[i : i + chunk_bytes] for i in range(0, len(body), chunk_bytes)] or [b""]
    sent, num_read = [], 0

    async def receive():
        nonlocal num_read
        if not chunks:
            return {"type": "http.disconnect"}
        chunk = chunks.pop(0)
        num_read += len(chunk)
        return {"type": "http.request", "body": chunk, "more_body": bool(chunks)}

    async def send(message):
        sent.append(message)

    given = {b"host": b"localhost", b"content-length": b"%d" % len(body), **dict(headers)}
    scope = {"type": "http", "method": method, "path": path, "headers": [*given.items()]}
    await app(scope, receive, send)
    content = b"".join(message.get("body", b"") for message in sent)
    return SimpleNamespace(
        status=sent[0]["status"],
        headers=dict(sent[0]["headers"]),
        body=content,
        json=_json_of(content),
        num_read=num_read,
    )


def _json_of(content):
    try:
        return json.loads(content)
    except ValueError:
        return None
