"""Pretrained models, and datasets from the folder $COTERIE_DATA or `data` next to this file."""

from __future__ import annotations

import functools
import gzip
import os
from pathlib import Path

import torch
import torch.nn.functional as F
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from torch.utils.data import Dataset, StackDataset
from transformers import AutoModelForCausalLM, AutoModelForImageClassification, AutoTokenizer

GPT2, DINOV2 = "distilbert/distilgpt2", "facebook/dinov2-small"
SOURCES = {
    "tinyshakespeare": "https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare",
    "fashion-mnist": "https://github.com/zalandoresearch/fashion-mnist/raw/master/data/fashion",
}
CLOTHES = ("top", "trouser", "pullover", "dress", "coat", "sandal", "shirt", "shoe", "bag", "boot")


def language_model(name: str = GPT2) -> nn.Module:
    return AutoModelForCausalLM.from_pretrained(name)


def lora_model(name: str = GPT2, rank: int = 8) -> nn.Module:
    """Load a frozen language model, and add LoRA adapters to its linear layers."""
    config = LoraConfig(
        task_type="CAUSAL_LM",
        r=rank,
        lora_alpha=2 * rank,
        target_modules="all-linear",
        fan_in_fan_out=name == GPT2,  # its layers store their matrices transposed
    )
    return get_peft_model(language_model(name), config)


def image_model(name: str = DINOV2) -> nn.Module:
    """Load a pretrained backbone with a new head for the ten classes."""
    return AutoModelForImageClassification.from_pretrained(
        name, id2label=dict(enumerate(CLOTHES)), ignore_mismatched_sizes=True
    )


def train_text(name: str = GPT2, block: int = 64) -> Dataset:
    """Return the first 90% of the text as blocks of tokens."""
    blocks = _blocks(name, block, 0.0, 0.9)
    return StackDataset(input_ids=blocks, labels=blocks)


def held_out_text(name: str = GPT2, block: int = 64, num_blocks: int = 64) -> Dataset:
    """Return evenly spaced blocks from the last 10% of the text."""
    blocks = _blocks(name, block, 0.9, 1.0)
    blocks = blocks[:: len(blocks) // num_blocks][:num_blocks]
    return StackDataset(input_ids=blocks, labels=blocks)


class Clothes(Dataset):
    """Fashion-MNIST, enlarged and with three channels, as the pretrained model expects."""

    def __init__(self, part: str = "train", size: int = 56, num_images: int | None = None) -> None:
        self.images = _read_idx(f"{part}-images-idx3-ubyte.gz", 16).view(-1, 1, 1, 28, 28)
        self.labels = _read_idx(f"{part}-labels-idx1-ubyte.gz", 8).long()[:num_images]
        self.size = size

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        image = F.interpolate(self.images[index] / 127.5 - 1, self.size, mode="bilinear")
        return {"pixel_values": image[0].expand(3, -1, -1), "labels": self.labels[index]}


def accuracy(logits: Tensor, labels: Tensor) -> float:
    return (logits.argmax(dim=-1) == labels).double().mean().item()


@functools.cache
def _blocks(name: str, block: int, start: float, stop: float) -> Tensor:
    text = _data_file("tinyshakespeare", "input.txt").read_text(encoding="utf-8")
    part = text[int(start * len(text)) : int(stop * len(text))]
    tokens = AutoTokenizer.from_pretrained(name)(part, verbose=False)["input_ids"]
    return torch.tensor(tokens).unfold(0, block, block)


def _read_idx(file: str, header_bytes: int) -> Tensor:
    data = gzip.decompress(_data_file("fashion-mnist", file).read_bytes())
    return torch.frombuffer(bytearray(data), dtype=torch.uint8, offset=header_bytes)


def _data_file(folder: str, file: str) -> Path:
    path = Path(os.environ.get("COTERIE_DATA") or Path(__file__).parent / "data", folder, file)
    if not path.is_file():
        raise FileNotFoundError(f"Download {SOURCES[folder]}/{file} and save it as {path}.")
    return path
