"""One host of the baseline for split training, which trains the whole model alone.

It prints a line when it is ready, waits for a line, and then prints the seconds of each step.
"""

from __future__ import annotations

import argparse
import time

import torch

from coterie.config.language_model import LanguageModelSpec
from coterie.tasks.fine_tuning import LanguageModel


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", type=LanguageModelSpec.model_validate_json)
    parser.add_argument("batch", type=int)
    parser.add_argument("steps", type=int)
    args = parser.parse_args()
    task = LanguageModel("baseline", args.task, ".")
    model = task.build()
    examples = task.examples.train[: args.batch]
    tokens_BT = torch.stack([torch.from_numpy(each["input_ids"]) for each in examples])

    def backward(tokens_BT: torch.Tensor) -> None:
        logits = model(input_ids=tokens_BT[:, :-1], use_cache=False).logits.flatten(0, 1)
        torch.nn.functional.cross_entropy(logits, tokens_BT[:, 1:].flatten()).backward()

    model.set_attn_implementation("sdpa")
    backward(tokens_BT[:1, :8])  # warms up
    model.zero_grad()
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad])
    print("ready", flush=True)
    input()
    steps_s = []
    for _ in range(args.steps):
        began_s = time.perf_counter()
        backward(tokens_BT)
        optimizer.step()
        optimizer.zero_grad()
        steps_s.append(time.perf_counter() - began_s)
    print(steps_s, flush=True)


if __name__ == "__main__":
    main()
