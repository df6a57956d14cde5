"""The options, data, models and failures of the scripts in this folder."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import huggingface_hub.constants
import torch
import transformers
from torch.nn.utils.rnn import pad_sequence

# TRL would report each trainer. A warm start has read the variable of this name already.
huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY = True
OUT, OPTIONS = Path(sys.argv[1]), json.loads(sys.argv[2])
IS_AGENT = OUT.name != "plain"
KIND, KILLS = OPTIONS.pop("model", "llama"), OPTIONS.pop("kills", [])
SIZES = {"vocab_size": 32, "hidden_size": 8, "intermediate_size": 8}
SIZES |= {"num_hidden_layers": 1, "num_attention_heads": 2}

# Unlike Adam, SGD shows a gradient of the wrong scale in the weights.
ARGUMENTS = {"optim": "sgd", "learning_rate": 0.5, "max_grad_norm": 0, "num_train_epochs": 2}
ARGUMENTS |= {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2}
ARGUMENTS |= {"logging_steps": 1, "report_to": "none", "use_cpu": True, "bf16": False}


def make_model():
    transformers.set_seed(0)
    if KIND == "llama":
        return transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES))
    config = transformers.BertConfig(
        **SIZES, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0, initializer_range=0.3
    )
    return transformers.BertForSequenceClassification(config)


def make_rows(num, seed=0):
    generator = torch.Generator().manual_seed(seed)
    return [
        {"input_ids": torch.randint(1, 32, (2 + n % 7,), generator=generator)} for n in range(num)
    ]


def make_texts(num, *columns):
    """Return rows of texts in the words of the tests' tokenizers."""
    cells = [[row["input_ids"] for row in make_rows(num, seed)] for seed in range(len(columns))]
    return {
        name: [
            "".join(f" w{word}" for word in ids[: 2 + (n + at) % 5]) for n, ids in enumerate(column)
        ]
        for at, (name, column) in enumerate(zip(columns, cells, strict=True))
    }


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(make_rows(40))


def collate(rows):
    tokens = pad_sequence([row["input_ids"] for row in rows], batch_first=True)
    labels = tokens.masked_fill(tokens == 0, -100) if KIND == "llama" else tokens[:, 0] % 2
    return {"input_ids": tokens, "attention_mask": (tokens > 0).long(), "labels": labels}


def die_once(moment):
    """Kill the first agent that gets here, if the test has named this moment."""
    marker = OUT.parent / f"killed {moment}"
    if IS_AGENT and moment in KILLS and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def after_step(step, is_main):
    """Die if that is due, and slow down while a killed agent has not trained again."""
    if IS_AGENT and is_main:
        die_once(step)
        if len([*OUT.parent.glob("killed *")]) > len([*OUT.parent.glob("returned *")]):
            time.sleep(1.0)
    elif IS_AGENT and IS_RESTARTED:
        (OUT.parent / f"returned {os.getpid()}").touch()


class Failures(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if args.world_size == 1:
            after_step(state.global_step, state.is_world_process_zero)
        elif args.process_index == 1:
            die_once(state.global_step)


IS_RESTARTED = any(OUT.parent.glob("killed *"))
