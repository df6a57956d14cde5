"""Small runs for tests of curves and trackers."""

import functools

from coterie.runs.log.event_log import read


def train(runs, steps=6, lr=0.1, **options):
    import torch

    import coterie

    pairs = torch.utils.data.TensorDataset(torch.eye(4), torch.arange(4))
    metrics = {"hits@1": lambda scores, labels: (scores.argmax(1) == labels).double().mean().item()}
    task = coterie.Supervised("eye", lambda: torch.nn.Linear(4, 4), pairs, pairs, metrics=metrics)
    sgd = functools.partial(torch.optim.SGD, lr=lr)
    return coterie.train(task, sgd, 2, {"steps": steps}, runs=runs, show=lambda _: None, **options)


def logged_losses(folder):
    events = [each for each in read(folder / "events.jsonl") if each["kind"] == "progress"]
    return [(each["steps"], each["loss"]) for each in events if each["loss"] is not None]


def tensorboard_of(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    return EventAccumulator(str(folder)).Reload()
