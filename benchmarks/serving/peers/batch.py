"""The programs with which `serving.batch` compares Coterie. Arguments: NAME MODEL INPUT OUT."""

import json
import os
import sys
from pathlib import Path


def sentence_transformers(model: str, data: str, out: str) -> None:
    import numpy as np
    from pyarrow import parquet
    from sentence_transformers import SentenceTransformer

    np.save(out, SentenceTransformer(model).encode(parquet.read_table(data)["text"].to_pylist()))


def daft(model: str, data: str, out: str) -> None:
    os.environ["DO_NOT_TRACK"] = "1"
    os.environ["DAFT_RUNNER"] = "native"  # The other runner starts Ray.
    import daft
    import numpy as np
    from daft.functions import embed_text

    vectors = embed_text(daft.col("text"), provider="transformers", model=model)
    table = daft.read_parquet(data).with_column("vector", vectors).sort("id")
    np.save(out, np.stack(table.to_pydict()["vector"]))


def pipeline(model: str, data: str, out: str, batch_size: str) -> None:
    from transformers import pipeline

    files = sorted(map(str, Path(data).iterdir()))
    found = pipeline("image-classification", model)(files, batch_size=int(batch_size), top_k=1)
    Path(out).write_text(json.dumps([each[0] for each in found]))


def llama_cpp(model: str, data: str, out: str, server: str, max_tokens: str) -> None:
    import socket
    import subprocess
    import time
    from concurrent.futures import ThreadPoolExecutor
    from urllib.request import ProxyHandler, Request, build_opener

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    options = f"--port {port} --parallel 8 --threads {os.cpu_count()} --log-disable".split()
    process = subprocess.Popen([server, "--model", model, *options])

    def ask(line: str) -> str:
        messages = [{"role": "user", "content": json.loads(line)["prompt"]}]
        body = {"messages": messages, "temperature": 0, "max_tokens": int(max_tokens)}
        url = f"http://127.0.0.1:{port}/v1/chat/completions"
        request = Request(url, json.dumps(body).encode(), {"content-type": "application/json"})
        while process.poll() is None:
            try:
                response = json.load(build_opener(ProxyHandler({})).open(request))
                return response["choices"][0]["message"]["content"]
            except OSError:  # It is still loading.
                time.sleep(0.1)
        raise SystemExit("The server has ended.")

    try:
        with ThreadPoolExecutor(8) as clients:
            texts = [*clients.map(ask, Path(data).read_text().splitlines())]
    finally:
        process.kill()
        process.wait()
    Path(out).write_text(json.dumps(texts))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
