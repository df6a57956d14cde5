"""The options, data, models and failures of the scripts in this folder."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import transformers
from torch.nn.utils.rnn import pad_sequence

OUT, OPTIONS = Path(sys.argv[1]), json.loads(sys.argv[2])
IS_AGENT = OUT.name != "plain"
KIND, KILLS = OPTIONS.pop("model", "llama"), OPTIONS.pop("kills", [])
SIZES = {"vocab_size": 32, "hidden_size": 8, "intermediate_size": 8}
SIZES |= {"num_hidden_layers": 1, "num_attention_heads": 2}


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


IS_RESTARTED = any(OUT.parent.glob("killed *"))
