"""Serves the benchmark's models with Ray Serve and `serve.batch`. A request is the raw tensor."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import numpy as np
import ray
import torch
from ray import serve
from starlette.requests import Request
from starlette.responses import Response

TASK_FOLDER = str(Path(__file__).resolve().parents[3])
MAX_BATCH, WAIT_S = 32, 0.002


@serve.deployment(max_ongoing_requests=200, ray_actor_options={"num_cpus": 0})
class Model:
    def __init__(self, kind: str) -> None:
        sys.path.insert(0, TASK_FOLDER)
        from benchmarks.serving import serving_task

        torch.set_num_threads(1)
        self.shape = serving_task.SHAPES[kind]
        self.model = getattr(serving_task, kind)().eval()

    @serve.batch(max_batch_size=MAX_BATCH, batch_wait_timeout_s=WAIT_S)
    async def predict(self, bodies: list[bytes]) -> list[bytes]:
        rows = np.frombuffer(b"".join(bodies), np.float32).reshape(-1, *self.shape)
        with torch.inference_mode():
            return [row.tobytes() for row in self.model(torch.from_numpy(rows.copy())).numpy()]

    async def __call__(self, request: Request) -> Response:
        answer = await self.predict(await request.body())
        return Response(answer, media_type="application/octet-stream")


if __name__ == "__main__":
    kind, port = sys.argv[1], int(sys.argv[2])
    ray.init(address="local", include_dashboard=False)
    serve.start(http_options={"host": "127.0.0.1", "port": port})
    serve.run(Model.bind(kind))
    print("ready", flush=True)
    signal.pause()
