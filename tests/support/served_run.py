"""A run that was never trained: its two layers multiply by the step of its weights."""

from __future__ import annotations

import json
import sys
import urllib.request

import numpy as np
import yaml
from safetensors.numpy import save_file

NETS = """
from torch import nn


def net():
    return nn.Sequential(nn.Linear(2, 2, False), nn.Linear(2, 2, False))
"""
REQUEST = {"inputs": [{"name": "input", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]}
PATH = "/v2/models/double/infer"


def make_run(runs):
    """The folder of the run `double`, at step 2; its code lies beside `runs`."""
    run = runs / "double"
    run.mkdir(parents=True)
    (runs.parent / "doubling.py").write_text(NETS)
    sys.modules.pop("doubling", None)  # An earlier test may have imported its own copy.
    task = dict.fromkeys(("model", "train", "test"), "doubling:net")
    job = {"name": "double", "task": task, "optimizer": "torch.optim:SGD", "batch": 1}
    (run / "job.yaml").write_text(yaml.safe_dump({**job, "until": {"steps": 1}, "root": "../.."}))
    signature = {"inputs": [{"name": "input", "datatype": "FP32", "shape": [2]}]}
    event = {"seq": 0, "time_s": 0, "kind": "signature", **signature}
    (run / "events.jsonl").write_text(json.dumps(event) + "\n")
    save_weights(run, 2)
    return run


def save_weights(run, step):
    """Best weights; layers of two consecutive steps together give a wrong sign."""
    one = (-1) ** step * np.eye(2, dtype=np.float32)
    score = {"metric": "loss", "value": 1.0, "is_lower_better": True, "metrics": {"loss": 1.0}}
    metadata = {"coterie.best": json.dumps({**score, "num_steps": step, "num_epochs": 1})}
    save_file({"0.weight": one, "1.weight": step * one}, run / "new.safetensors", metadata=metadata)
    (run / "new.safetensors").replace(run / "best.safetensors")


def infer(url, headers=()):
    """What a server answers to [1, 2]."""
    request = urllib.request.Request(url + PATH, json.dumps(REQUEST).encode(), dict(headers))
    with urllib.request.urlopen(request, timeout=120) as response:
        return json.load(response)["outputs"][0]["data"]
