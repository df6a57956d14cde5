"""Runs 50 rounds of FedAvg in Flower's simulation, on the tensors in the given file."""

import json
import sys
import time

import torch
import torch.nn.functional as F
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation
from safetensors.torch import load_file
from torch import nn

DATA = sys.argv[1]
client, server = ClientApp(), ServerApp()


def network(arrays=None):
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    if arrays is not None:
        model.load_state_dict(arrays.to_torch_state_dict())
    return model


@client.train()
def train(message, context):
    data, number = load_file(DATA), context.node_config["partition-id"]
    inputs, labels = data[f"x{number}"], data[f"y{number}"]
    model = network(message.content["arrays"])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for batch in torch.randperm(len(labels)).split(32):
        optimizer.zero_grad()
        F.cross_entropy(model(inputs[batch]), labels[batch]).backward()
        optimizer.step()
    metrics = MetricRecord({"num-examples": len(labels)})
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
    return Message(content, reply_to=message)


@server.main()
def serve(grid, context):
    data = load_file(DATA)

    def score(number, arrays):
        right = network(arrays)(data["xtest"]).argmax(1) == data["ytest"]
        metrics = {"accuracy": right.double().mean().item()}
        print(json.dumps({"round": number, "time_s": time.time(), "metrics": metrics}), flush=True)

    torch.manual_seed(0)
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=10, min_available_nodes=10)
    strategy.start(grid, ArrayRecord(network().state_dict()), num_rounds=50, evaluate_fn=score)


if __name__ == "__main__":
    resources = {"num_cpus": 1, "num_gpus": 0}  # an actor on each core
    config = {"client_resources": resources, "init_args": {"address": "local", "num_cpus": 2}}
    run_simulation(server, client, 10, backend_config=config)
