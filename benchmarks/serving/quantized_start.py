"""Measures the first and the second start of a model in 8 or 4 bits, against one without `--bits`.

Each start is a new process of `coterie chat` that generates one token. The first start has an empty
cache of converted weights. The model's files and the cache are in the system's page cache.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.common.report import make_parser, print_table, progress


def measure_start(model: str, bits: int | None, cache: str) -> dict[str, float]:
    """Return the time and the peak resident memory of one process, and the size of its cache."""
    command = [sys.executable, "-m", "coterie.cli", "chat", model, "--max-tokens=1"]
    command += [f"--bits={bits}"] if bits else []
    environment, began_s = {**os.environ, "HF_ASSETS_CACHE": cache}, time.perf_counter()
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, env=environment
    ) as process:
        assert process.stdin is not None
        process.stdin.write(b"Hello\n")
        process.stdin.close()
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"`{' '.join(command)}` has failed. See its output above.")
    return {
        "time_s": time.perf_counter() - began_s,
        "peak_mb": usage.ru_maxrss * 1024 / 1e6,
        "cache_mb": sum(each.stat().st_size for each in Path(cache).rglob("*.safetensors")) / 1e6,
    }


def main() -> None:
    """Run the starts in turns, and print their table."""
    parser = make_parser(__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct")
    parser.add_argument("--bits", type=int, choices=(8, 4), default=4)
    parser.add_argument("--repeats", type=int, default=3)
    options, rows = parser.parse_args(), []
    starts = {"without --bits": None, "first": options.bits, "second": options.bits}
    for _ in range(options.repeats):
        with tempfile.TemporaryDirectory() as cache:
            for start, bits in starts.items():
                rows.append({"start": start, **measure_start(options.model, bits, cache)})
                progress(str(rows[-1]))
    print_table(f"{options.model} in {options.bits} bits", rows, "start")


if __name__ == "__main__":
    main()
