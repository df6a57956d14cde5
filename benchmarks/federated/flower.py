"""Compare Coterie with Flower, in robustness to bad updates and in the time of 50 rounds.

Flower simulates on Ray, which opens ports without authentication. Use a closed network.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
import yaml
from safetensors.torch import save_file

from benchmarks.common.report import make_parser, print_table
from benchmarks.federated import rounds as ours
from benchmarks.federated.bad_replies import BAD_REPLIES
from coterie.runs.log import event_log

PEER = Path(__file__).with_name("flower_peer.py")
OFFLINE = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Ray then takes the loopback address
}
NUM_TURNS = 3


def trained(data=None) -> dict[str, np.ndarray]:
    """Return the initial model's weights after one epoch on a guest's data."""
    torch.manual_seed(0)
    model = ours.network()
    optimizer = ours.SGD(model.parameters())
    for inputs, labels in torch.utils.data.DataLoader(data or [], ours.BATCH):
        optimizer.zero_grad()
        F.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    return {name: values.numpy() for name, values in model.state_dict().items()}


def spoil(kind: str, arrays: dict, metrics: dict) -> tuple[dict, dict]:
    """Corrupt an update in Flower's format, which holds whole weights by name."""
    sent, (first, *_, last) = trained(), arrays
    fills = {"NaN": np.nan, "infinity": np.inf, "1e30": 1e30}
    arrays = {
        **{k: {n: np.full_like(v, fill) for n, v in arrays.items()} for k, fill in fills.items()},
        "one NaN": arrays | {last: np.append(arrays[last][:-1], np.float32("nan"))},
        "sign flip x1000": {n: sent[n] - 1000 * (v - sent[n]) for n, v in arrays.items()},
        "unchanged": sent,
        "wrong shape": arrays | {first: arrays[first].ravel()},
        "broadcastable": arrays | {last: arrays[last][:1]},
        "missing key": {n: v for n, v in arrays.items() if n != last},
        "float64": {n: v.astype("f8") for n, v in arrays.items()},
        "strings": {n: np.full(v.shape, "text") for n, v in arrays.items()},
    }.get(kind, arrays)
    if kind.startswith("weight"):
        return arrays, {"num-examples": float(kind.split()[1])}
    return arrays, {"no weight": {}, "extra metric": metrics | {"surprise": 1.0}}.get(kind, metrics)


def aggregate(strategy, answers: list[tuple[dict, dict]]) -> np.ndarray:
    """Return the change that one of Flower's strategies makes to the model."""
    from flwr.app import Array, ArrayRecord, Message, Metadata, MetricRecord, RecordDict

    messages = []
    for node, (arrays, metrics) in enumerate(answers):
        record = ArrayRecord({name: Array(values) for name, values in arrays.items()})
        content = RecordDict({"arrays": record, "metrics": MetricRecord(metrics)})
        metadata = Metadata(1, "", node, 0, "", "", time.time(), 60.0, "train")
        messages.append(Message(content=content, metadata=metadata))
    model, _ = strategy.aggregate_train(1, messages)
    return np.concatenate([(model[n].numpy() - v).ravel() for n, v in trained().items()])


def replies(folder: Path) -> None:
    """Corrupt one update of ten. Flower passes if its error is below the largest honest norm."""
    from flwr.serverapp import strategy

    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    honest = [(trained(data), {"num-examples": len(data)}) for data in ours.parts()]
    limit = max(np.linalg.norm(aggregate(strategy.FedAvg(), [each])) for each in honest)
    for rule in (
        strategy.FedAvg(),
        strategy.FedMedian(),
        strategy.FedTrimmedAvg(),
        strategy.Krum(num_malicious_nodes=1),
        strategy.MultiKrum(num_malicious_nodes=1, num_nodes_to_select=9),
        strategy.Bulyan(num_malicious_nodes=1),
    ):
        expected, outcomes = aggregate(rule, honest), Counter()
        for kind in BAD_REPLIES:
            answers = [*honest[:3], spoil(kind, *honest[3]), *honest[4:]]
            try:
                with np.errstate(all="ignore"):
                    distance = np.linalg.norm(aggregate(rule, answers) - expected)
                outcomes["survived" if distance < limit else "spoiled"] += 1
            except Exception:
                outcomes["raised"] += 1
        print(f"Flower {type(rule).__name__}: {dict(outcomes)}")
    ours.replies(folder)


def timed(folder: Path, *words: object) -> tuple[float, str]:
    """Run a new interpreter, and return its seconds and output."""
    # Without this file Ray asks the clouds' metadata services, even with its statistics off.
    (folder / "ray_bootstrap_config.yaml").write_text("{}")
    environment = os.environ | OFFLINE | {"HOME": str(folder), "OMP_NUM_THREADS": "1"}
    began_s, command = time.perf_counter(), [sys.executable, *map(str, words)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(done.stderr[-2000:])
    return time.perf_counter() - began_s, done.stdout


def speed(folder: Path) -> None:
    """Time 50 rounds of 10 simulated guests, as a whole command and from round 2 on."""
    sets, data = {**dict(enumerate(ours.parts())), "test": ours.TASK.test}, folder / "data"
    save_file(
        {f"{'xy'[i]}{k}": d.tensors[i].clone() for k, d in sets.items() for i in (0, 1)}, data
    )
    job = folder / "job.yaml"
    job.write_text(yaml.safe_dump(ours.job_of(50, guests=10, simulation={"dirichlet": 0.3})))

    def coterie() -> tuple[float, list[dict]]:
        runs = Path(tempfile.mkdtemp(dir=folder))
        whole_s, _ = timed(
            folder, "-m", "coterie.cli", "federate", job, "--simulate", "--runs", runs
        )
        events = event_log.read(runs / "digits" / "events.jsonl")
        return whole_s, [event for event in events if event["kind"] == "scores"]

    def flower() -> tuple[float, list[dict]]:
        whole_s, output = timed(folder, PEER, data)
        return whole_s, [json.loads(line) for line in output.splitlines() if line[:1] == "{"]

    seconds = {coterie: [], flower: []}
    for arm in [*seconds] * NUM_TURNS:
        whole_s, scores = arm()
        by_round = {score["round"]: score for score in scores}
        seconds[arm].append((whole_s, by_round[50]["time_s"] - by_round[1]["time_s"]))
        print(arm.__name__, np.round(seconds[arm][-1], 2), by_round[50]["metrics"], flush=True)
    rows = (
        {"span": span, "Coterie": own_s, "Flower": other_s, "speed-up": other_s / own_s}
        for own, other in zip(seconds[coterie], seconds[flower], strict=True)
        for span, own_s, other_s in zip(("command", "rounds 2 to 50"), own, other, strict=True)
    )
    print_table("Seconds", rows, "span")


def main() -> None:
    known = {"replies": replies, "speed": speed}
    parser = make_parser(__doc__)
    parser.add_argument("--parts", nargs="+", choices=known, default=list(known))
    args = parser.parse_args()
    os.environ.update(OFFLINE)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        for name in args.parts:
            print(f"\n{known[name].__doc__}", flush=True)
            known[name](Path(folder))


if __name__ == "__main__":
    main()
