"""Measures bandwidth, transfers and tokens with real `coterie` commands on links with latency."""

from __future__ import annotations

import http.client
import json
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import yaml

from benchmarks.network.client import PORT
from benchmarks.network.faults import FIRST, MBIT, WORKERS
from benchmarks.network.workloads import ENVIRONMENT, JOB
from benchmarks.testbed import (
    Host,
    IsolatedBed,
    Program,
    isolated_bed,
    round_trip_s,
    tcp_transfer_s,
)
from coterie.runs.log.event_log import read

ROUND_TRIP_S = 0.15
PROBED_ROUND_TRIPS_S = (0.004, 0.04, 0.15)
SHORT_BYTES, LONG_BYTES = 10_000_000, 30_000_000
VOCABULARY_SIZE, NUM_TOKENS = 256, 24


def distant_hosts(num_hosts: int) -> list[Host]:
    """Return hosts of which any two are 150 ms apart."""
    return [
        Host(name, mbit=MBIT, delay_s=ROUND_TRIP_S / 4) for name in (FIRST, *WORKERS)[:num_hosts]
    ]


def start(bed: IsolatedBed, line: str) -> list[Program]:
    """Start a command on the first machine, let all other hosts join, and return the programs."""
    programs = [bed.start(FIRST, line, ENVIRONMENT)]
    for name in list(bed.hosts)[1:]:
        joining = f"coterie join {programs[0].unused_code()} --accept-code"
        programs.append(bed.start(name, joining, ENVIRONMENT))
    return programs


def expect(program: Program, pattern: str) -> re.Match[str]:
    if not (found := program.expect(pattern)):
        raise SystemExit(f"A command did not print {pattern!r}. Its output was:\n{program.text()}")
    return found


def bandwidth() -> Iterator[dict[str, Any]]:
    """Compare the bandwidths that a run logs with the rate of plain TCP after its slow start."""
    delays_s = dict(zip(WORKERS, (each_s / 2 for each_s in PROBED_ROUND_TRIPS_S), strict=True))
    hosts = [Host(name, mbit=MBIT, delay_s=delays_s.get(name, 0)) for name in (FIRST, *WORKERS)]
    with isolated_bed(hosts) as bed:
        shutil.copy(Path(__file__).with_name("toy.py"), bed.folder(FIRST))
        job = {**JOB, "until": {"steps": 8}, "agents": {"remote": len(WORKERS), "use_all": True}}
        (bed.folder(FIRST) / "job.yaml").write_text(yaml.safe_dump(job))
        expect(start(bed, "coterie train job.yaml --invite")[0], " stopped ")
        events = read(bed.folder(FIRST) / "runs/toy/events.jsonl")
        # Of several estimates for a link, the first one decides the first plan.
        links = {frozenset((e["a"], e["b"])): e for e in events[::-1] if e["kind"] == "link"}
        for name in WORKERS:
            link = links.get(frozenset(("agent-0", name)))
            short_s, long_s = (
                tcp_transfer_s(bed, name, FIRST, n) for n in (SHORT_BYTES, LONG_BYTES)
            )
            yield {
                "figure": f"Measured bandwidth at {2000 * delays_s[name]:g} ms, Mbit/s",
                "ours": link and link["bytes_per_s"] * 8e-6,
                "tcp": (LONG_BYTES - SHORT_BYTES) * 8e-6 / (long_s - short_s),
            }


def weights() -> Iterator[dict[str, Any]]:
    """Compare a joining machine's download of 40 MB with plain TCP on a new connection."""
    for what, options in (
        ("A whole model", ""),
        ("Layers of a split model", "--agents 0 --stages 1"),
    ):
        with isolated_bed(distant_hosts(2)) as bed:
            num_bytes = write_model(bed.folder(FIRST) / "model", num_layers=12, width=256)
            tcp_s = tcp_transfer_s(bed, WORKERS[0], FIRST, num_bytes)
            _, worker = start(bed, f"coterie serve model --invite {options}")
            ours_s = float(expect(worker, r"received .*: \d\d[\d.]* MB in ([\d.]+) s")[1])
        megabits = num_bytes * 8e-6
        yield {
            "figure": f"{what} at 150 ms, Mbit/s",
            "ours": megabits / ours_s,
            "tcp": megabits / tcp_s,
        }


def tokens() -> Iterator[dict[str, Any]]:
    """Time the tokens of a streamed response from three stages on other machines."""
    with isolated_bed(distant_hosts(4)) as bed:
        write_model(bed.folder(FIRST) / "model", num_layers=3, width=32)
        server, *_ = start(bed, "coterie serve model --invite --agents 0 --stages 3")
        expect(server, r"(?s)(?=.*Serving model)(?=.*plan is a split into 3)")
        token_times_s(bed)  # The first response opens connections and warms up the stages.
        token_s = median(later - earlier for earlier, later in pairwise(token_times_s(bed)))
        trip_s = round_trip_s(bed, WORKERS[0], FIRST)
    yield {
        "figure": "A token on three remote stages, ms",
        "ours": 1e3 * token_s,
        "tcp": 1e3 * trip_s,
    }


def token_times_s(bed: IsolatedBed) -> list[float]:
    request = {"model": "model", "prompt": "t1 t2", "max_tokens": NUM_TOKENS, "temperature": 0}
    body = json.dumps({**request, "stream": True})
    connection = http.client.HTTPConnection("127.0.0.1", PORT, timeout=120)
    with closing(connection), bed.inside(FIRST):
        connection.request("POST", "/v1/completions", body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        lines = [(time.perf_counter(), line) for line in response]
    times_s = [at_s for at_s, line in lines if re.search(rb'"text": ?" ?t\d+"', line)]
    if len(times_s) < NUM_TOKENS // 2:
        raise SystemExit(f"The server did not stream single tokens. It sent: {lines[:5]}")
    return times_s


def write_model(folder: Path, num_layers: int, width: int) -> int:
    """Save a random Llama that never ends a response, and return the size of its weights."""
    import tokenizers
    import torch
    import transformers

    vocabulary = {f"t{number}": number for number in range(VOCABULARY_SIZE)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, unk_token="t0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    wrapped = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="t0")
    wrapped.save_pretrained(folder)
    sizes = {"hidden_size": width, "intermediate_size": 3 * width, "num_hidden_layers": num_layers}
    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY_SIZE,
        num_attention_heads=4,
        bos_token_id=None,
        eos_token_id=0,
        **sizes,
    )
    transformers.logging.disable_progress_bar()
    torch.manual_seed(0)
    model = transformers.LlamaForCausalLM(config)
    model.lm_head.weight.data[0] = 0  # Some other logit is always above this one of 0.
    model.save_pretrained(folder)
    return (folder / "model.safetensors").stat().st_size
