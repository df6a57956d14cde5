"""Compare the requests per second of gRPC, JSON and binary HTTP, on batches of images.

One server gets load in turns. Each request is serialised only once, so the clients cost little.
The ratio depends on the model, because the server's CPU time includes its forward pass.
"""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import grpc
import numpy as np

from benchmarks.common.ranks import free_port
from benchmarks.common.report import Row, make_parser, print_table
from benchmarks.serving.load import http_request, send_load
from benchmarks.serving.servers import Server, our_server, running, train
from benchmarks.serving.serving_task import SHAPES
from coterie.serving.grpc.messages import MESSAGES

NUM_CLIENTS = 2
Arm = Callable[[float], int]  # sends requests for some seconds, and returns how many succeeded


def send_http(port: int, request: bytes, seconds: float) -> int:
    load = send_load(port, request, NUM_CLIENTS, seconds)
    assert not load.num_failed + load.num_refused, "a request failed"
    return load.num_answered


def send_grpc(channel: grpc.Channel, request: bytes, seconds: float) -> int:
    infer = channel.unary_unary("/inference.GRPCInferenceService/ModelInfer")
    end_s = time.perf_counter() + seconds

    def repeat(_: int) -> int:
        num = 0
        while time.perf_counter() < end_s:
            infer(request)
            num += 1
        return num

    with ThreadPoolExecutor(NUM_CLIENTS) as clients:
        return sum(clients.map(repeat, range(NUM_CLIENTS)))


def make_arms(kind: str, batch: int, port: int, channel: grpc.Channel) -> dict[str, Arm]:
    images = np.random.default_rng(0).random((batch, *SHAPES[kind]), np.float32)
    tensor = {"name": "input", "datatype": "FP32", "shape": images.shape}
    path = f"/v2/models/{kind}/infer"
    text = json.dumps({"inputs": [{**tensor, "data": images.ravel().tolist()}]}).encode()
    sized = {**tensor, "parameters": {"binary_data_size": images.nbytes}}
    head = json.dumps({"inputs": [sized], "parameters": {"binary_data_output": True}}).encode()
    headers = {"Inference-Header-Content-Length": str(len(head))}
    binary = http_request(port, path, head + images.tobytes(), headers)
    message = MESSAGES["InferRequest"](
        name=kind, inputs=[tensor], raw_input_contents=[images.tobytes()]
    )
    return {
        "JSON": partial(send_http, port, http_request(port, path, text, {})),
        "gRPC": partial(send_grpc, channel, message.SerializeToString()),
        "binary HTTP": partial(send_http, port, binary),
    }


def compare(server: Server, arms: Mapping[str, Arm], rounds: int, seconds: float) -> Iterator[Row]:
    for send in arms.values():
        send(0.2)  # warm-up
    for _ in range(rounds):
        rates = {}
        for name, send in arms.items():
            before_cpu_s = server.cpu_s()
            start_s = time.perf_counter()
            num = send(seconds)
            rates[name] = num / (time.perf_counter() - start_s)
            yield {
                "arm": name,
                "requests/s": rates[name],
                "÷ JSON": rates[name] / rates["JSON"],
                "server's CPU ms per request": 1e3 * (server.cpu_s() - before_cpu_s) / num,
            }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.7, help="seconds per arm and round")
    parser.add_argument("--batch", type=int, default=8, help="images per request")
    parser.add_argument("--models", nargs="+", default=["mobilenet", "cnn"], choices=[*SHAPES])
    options = parser.parse_args()
    for kind in options.models:
        with tempfile.TemporaryDirectory() as folder:
            train(kind, Path(folder))
            command, port, request = our_server(kind, Path(folder))
            grpc_port = free_port()
            with (
                running([*command, "--grpc-port", str(grpc_port)], port, request) as server,
                grpc.insecure_channel(f"127.0.0.1:{grpc_port}") as channel,
            ):
                arms = make_arms(kind, options.batch, port, channel)
                rows = [*compare(server, arms, options.rounds, options.seconds)]
        print_table(f"{kind}, batches of {options.batch} × {SHAPES[kind]}", rows, "arm")


if __name__ == "__main__":
    main()
