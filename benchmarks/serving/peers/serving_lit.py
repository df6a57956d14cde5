"""Serves the benchmark's models with LitServe. It reads only JSON, so tensors are base64 text."""

from __future__ import annotations

import base64
import sys

import litserve
import numpy as np
import torch

from benchmarks.serving import serving_task

MAX_BATCH, WAIT_S = 32, 0.002


class Model(litserve.LitAPI):
    kind = sys.argv[1]

    def setup(self, device):
        torch.set_num_threads(1)
        self.model = getattr(serving_task, self.kind)().eval()

    def decode_request(self, request):
        row = np.frombuffer(base64.b64decode(request["row"]), np.float32)
        return row.reshape(serving_task.SHAPES[self.kind])

    def batch(self, inputs):
        return torch.from_numpy(np.stack(inputs))

    def predict(self, rows):
        with torch.inference_mode():
            return self.model(rows)

    def unbatch(self, outputs):
        return list(outputs.numpy())

    def encode_response(self, output):
        return {"output": base64.b64encode(output.tobytes()).decode()}


if __name__ == "__main__":
    api = Model(max_batch_size=MAX_BATCH, batch_timeout=WAIT_S)
    litserve.LitServer(api, accelerator="cpu").run(
        host="127.0.0.1", port=int(sys.argv[2]), log_level="error", generate_client_file=False
    )
