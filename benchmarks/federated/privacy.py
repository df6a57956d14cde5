"""Measure what privacy costs, and check that its ledger survives kills.

The parts are `kills`, `secure`, `accuracy` and `step`. `--write` stores the accuracies that
`coterie plan --epsilon` shows. `step` compares a DP-SGD step with Opacus's ghost clipping. Each
side draws a Poisson sample, indexes tensors, clips, adds noise and applies SGD on one thread.
"""

from __future__ import annotations

import functools
import gc
import multiprocessing
import os
import random
import statistics
import sys
import tempfile
import time
import warnings
from collections import Counter
from dataclasses import asdict
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import yaml
from torch import nn

import coterie
from benchmarks.common.report import make_parser, print_table
from coterie.capacity.privacy_plan import COSTS_FILE, MEASURED_BATCH, MEASURED_ROUNDS, MeasuredCost
from coterie.config.privacy import Privacy
from coterie.runs.checkpoints import checkpoint
from coterie.sync.privacy import mechanism
from coterie.sync.privacy.accountant import Budget
from coterie.sync.privacy.ledger import LEDGER_FILE, LedgerFile
from coterie.sync.privacy.secure_sum import PHASES, SumClient, SumServer
from coterie.sync.privacy.secure_sum.primitives import SessionKeys
from coterie.tasks import Supervised, digits, tabular
from coterie.training.record_privacy import RecordPrivacy

EPSILONS, SEEDS = (1, 3, 8), range(3)
SETTINGS = (("guest", 10), ("guest", 30), ("guest", 100), ("record", 10))
LR = 1.0
MLPS = ((64, 128), (784, 256), (784, 1024))  # inputs, and the width of two hidden layers
BATCHES = (32, 256, 1024)
NUM_RECORDS, NUM_TURNS, TURN_S = 10_000, 7, 0.25


def count_kills(num_kills: int, folder: Path) -> Counter:
    """Kill a private run at random times, and compare its ledger with the noise that it drew."""
    pairs = torch.utils.data.TensorDataset(torch.eye(2), torch.tensor([0, 1]))
    task, budget = Supervised("kills", nn.Linear(2, 2), pairs, pairs), Budget(8, 1e-5)
    federate = functools.partial(
        coterie.federate, task, torch.optim.SGD, 1, guests=2, privacy={"epsilon": 8, "noise": 8}
    )
    rng, counts, run = random.Random(0), Counter(), None
    while counts["kills"] < num_kills:
        run = run or federate({"rounds": 3}, runs=folder, show=len).folder
        before = LedgerFile(run / LEDGER_FILE, budget).ledger
        resume = functools.partial(federate, {"rounds": 10**6}, resume=run)
        num_released, exit_code = _live_until_killed(resume, rng.randrange(3), rng.random() / 50)
        after = LedgerFile(run / LEDGER_FILE, budget).ledger
        num_charged = after.num_releases - before.num_releases
        counts.update(kills=int(exit_code < 0), released=num_released, charged=num_charged)
        counts["under-counted"] += num_charged < num_released
        counts["over budget"] += after.epsilon > budget.epsilon
        if exit_code > 0:
            raise RuntimeError(f"{run} could not be resumed")
        if exit_code == 0:
            counts["stopped at the budget"] += 1
            run = None
        elif num_released > 1 and rng.random() < 0.2:  # force a fallback to an older checkpoint
            (checkpoint.newest_checkpoint(run) / "model.safetensors").write_bytes(b"")
            counts["damaged checkpoints"] += 1
        if counts["kills"] % 100 == 0:
            print(dict(counts), file=sys.stderr)
    return counts


def _live_until_killed(resume, num_releases: int, life_s: float) -> tuple[int, int]:
    """Kill a run `life_s` after some releases, and return its releases and exit code."""
    reading, writing = os.pipe()

    def live() -> None:
        draw = mechanism.secret_normal
        mechanism.secret_normal = lambda size: os.write(writing, b"r") and draw(size)
        result = resume(show=lambda event: event["kind"] == "run" and os.write(writing, b"."))
        os._exit(result.exit_code)

    process = multiprocessing.get_context("fork").Process(target=live)
    gc.freeze()  # otherwise garbage collection in the child copies the parent's memory
    process.start()
    os.close(writing)
    with open(reading, "rb") as pipe:
        if len(seen := pipe.read(1 + num_releases)) > num_releases:
            time.sleep(life_s)
            process.kill()
        process.join()
        return (seen + pipe.read()).count(b"r"), process.exitcode


def time_secure_sum(num_guests: int, num_dropped: int, length: int) -> dict[str, float]:
    """Time a secure sum in which guests drop out after sharing keys, the costliest case."""
    rng, cpu_s = np.random.default_rng(0), Counter()

    def timed(who, function, *arguments):
        began_s = time.process_time()
        result = function(*arguments)
        cpu_s[who] += time.process_time() - began_s
        return result

    names = [f"guest-{number}" for number in range(num_guests)]
    values = {n: timed(n, mechanism.clip_to_grid, rng.random(length, "f") - 0.5, 1) for n in names}
    clients, server = {n: timed(n, SumClient, values[n]) for n in names}, SumServer(names, length)
    for phase in PHASES:
        for name, request in timed("server", server.requests).items():
            if phase != "masked" or name not in names[:num_dropped]:
                timed("server", server.accept, name, timed(name, clients[name].answer, request))
        server.close_phase()
    total = timed("server", server.unmask)
    if not np.array_equal(total, sum(values[name] for name in names[num_dropped:])):
        raise RuntimeError("the secure sum differs from the plain one")
    for _ in names:
        timed("masks", SessionKeys(b"floor").add_mask, total, bytes(16), 1)
    slowest_s = max(cpu_s[name] for name in names)
    return {"guest": slowest_s, "its masks alone": cpu_s["masks"], "coordinator": cpu_s["server"]}


def linear() -> nn.Module:
    """Build a linear model, since the noise grows with the number of parameters."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))


def accuracy(num_guests: int, privacy: dict | None, seed: int) -> float:
    """Return the final accuracy on digits that are split by Dirichlet(0.3)."""
    metrics = {"accuracy": digits.accuracy}
    task = Supervised("digits", linear, digits.train_set, digits.test_set, metrics=metrics)
    with tempfile.TemporaryDirectory() as runs:
        result = coterie.federate(
            task,
            functools.partial(torch.optim.SGD, lr=LR),
            MEASURED_BATCH,
            {"rounds": MEASURED_ROUNDS},
            num_guests,
            federation={"simulation": {"dirichlet": 0.3}},
            privacy=privacy,
            seed=seed,
            score_every=MEASURED_ROUNDS,
            runs=runs,
            show=len,
        )
    return result.summary["metrics"]["accuracy"]


def measure_costs() -> list[MeasuredCost]:
    """Measure each setting with and without privacy, on the same splits."""
    costs = []
    for unit, num_guests in SETTINGS:
        without = statistics.mean(accuracy(num_guests, None, seed) for seed in SEEDS)
        for epsilon in EPSILONS:
            privacy = {"epsilon": epsilon, "unit": unit}
            found = [accuracy(num_guests, privacy, seed) for seed in SEEDS]
            figures = statistics.mean(found), statistics.stdev(found), without
            costs.append(MeasuredCost(unit, epsilon, num_guests, *(round(f, 3) for f in figures)))
            print(costs[-1], flush=True)
    return costs


def mlp_task(num_inputs: int, width: int, num_records: int) -> Supervised:
    """Build a task with random records of ten classes."""
    torch.manual_seed(0)
    inputs, labels = torch.randn(num_records, num_inputs), torch.arange(num_records) % 10
    records = torch.utils.data.TensorDataset(inputs, labels)
    return Supervised("mlp", tabular.network(num_inputs, 10, width, dropout=0), records, records)


def coterie_steps(task: Supervised, batch: int):
    """Yield the model after each private step. The ledger is charged before the first one."""
    model, privacy = task.build(), Privacy(epsilon=8, unit="record", clip=1, noise=100)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    for _ in RecordPrivacy(privacy, task, batch, 10_000).gradients(model, 10_000):
        optimizer.step()
        yield model
        optimizer.zero_grad()


def opacus_steps(task: Supervised, batch: int, noise: float = 100, secure_mode: bool = False):
    """Yield the model after each step of Opacus, without the cost of its data loader.

    Its secure generator needs torchcsprng, which does not support current PyTorch. `secure_mode`
    therefore draws its several samples from the default generator, which understates its cost.
    """
    from opacus.grad_sample import GradSampleModuleFastGradientClipping
    from opacus.optimizers import DPOptimizerFastGradientClipping
    from opacus.utils.fast_gradient_clipping_utils import DPLossFastGradientClipping

    warnings.filterwarnings("ignore", "Full backward hook")
    model = GradSampleModuleFastGradientClipping(task.build(), use_ghost_clipping=True)
    optimizer = DPOptimizerFastGradientClipping(
        torch.optim.SGD(model.parameters(), lr=1e-4),
        noise_multiplier=noise,
        max_grad_norm=1,
        expected_batch_size=batch,
        secure_mode=secure_mode,
    )
    criterion = DPLossFastGradientClipping(model, optimizer, nn.CrossEntropyLoss())
    while True:
        is_drawn = torch.rand(task.num_train) < batch / task.num_train
        inputs, labels = task.train[is_drawn.nonzero()[:, 0]]
        criterion(model(inputs), labels).backward()
        optimizer.step()
        yield model
        optimizer.zero_grad()


def clipped_sum_difference(task: Supervised) -> float:
    """Return the relative distance between both sides' noiseless sums over all records."""
    with mock.patch.object(mechanism, "secret_normal", np.zeros):
        sides = coterie_steps(task, task.num_train), opacus_steps(task, task.num_train, noise=0)
        ours, theirs = (torch.cat([p.grad.flatten() for p in next(s).parameters()]) for s in sides)
    return float((ours - theirs).norm() / theirs.norm())


def step_ms(steps) -> float:
    """Return the mean CPU time of the steps in one turn, after a step that warms the caches."""
    next(steps)
    began_s, num_steps = time.process_time(), 0
    while (spent_s := time.process_time() - began_s) < TURN_S:
        next(steps)
        num_steps += 1
    return 1000 * spent_s / num_steps


def compare_steps(num_inputs: int, width: int, batch: int):
    """Time the sides in alternation, and yield a row for each turn."""
    difference = clipped_sum_difference(mlp_task(num_inputs, width, batch))
    task = mlp_task(num_inputs, width, NUM_RECORDS)
    secure = opacus_steps(task, batch, secure_mode=True)
    sides = coterie_steps(task, batch), opacus_steps(task, batch), secure
    for _ in range(NUM_TURNS):
        ours_ms, opacus_ms, secure_ms = map(step_ms, sides)
        yield {
            "MLP": f"{num_inputs}-{width}-{width}-10",
            "batch": batch,
            "Coterie, ms": ours_ms,
            "Opacus, ms": opacus_ms,
            "ratio": ours_ms / opacus_ms,
            "ratio to secure mode": ours_ms / secure_ms,
            "difference of sums": difference,
        }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("parts", nargs="*", default=["kills", "secure", "accuracy", "step"])
    parser.add_argument("--kills", type=int, default=1000)
    parser.add_argument("--write", action="store_true")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(parser.get_default("parts")):
        parser.error(f"Unknown part {min(unknown)}. Choose kills, secure, accuracy or step.")
    torch.set_num_threads(1)
    if "kills" in options.parts:
        with tempfile.TemporaryDirectory() as folder:
            print(dict(count_kills(options.kills, Path(folder))))
    for size, dropped, repeats in [(10, 3, 5), (50, 16, 1)] * ("secure" in options.parts):
        runs = [time_secure_sum(size, dropped, 10**6) for _ in range(repeats)]
        print_table(f"CPU seconds of a secure sum; {dropped} of {size} guests drop out", runs)
    if "step" in options.parts:
        turns = [row for mlp in MLPS for batch in BATCHES for row in compare_steps(*mlp, batch)]
        print_table("CPU time of a step with record-level privacy", turns, by="MLP batch")
    if "accuracy" in options.parts:
        rows = {"digits": [asdict(cost) for cost in measure_costs()]}
        if options.write:
            text = yaml.safe_dump(rows, default_flow_style=None, sort_keys=False, width=120)
            COSTS_FILE.write_text(
                f"# python -m benchmarks.federated.privacy accuracy --write\n{text}"
            )


if __name__ == "__main__":
    main()
