"""Trains a classifier with transformers' Trainer, as its examples do, for `encoders.py`."""

from __future__ import annotations

import csv
import sys
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from PIL import Image

SIDE_PIXELS = 224


class Photos(torch.utils.data.Dataset[dict[str, Any]]):
    def __init__(self, folder: Path) -> None:
        self.paths = sorted(folder.glob("*/*.jpg"))
        self.classes = sorted({path.parent.name for path in self.paths})

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> dict[str, Any]:
        path = self.paths[index]
        pixels_HWC = np.array(Image.open(path).resize((SIDE_PIXELS, SIDE_PIXELS)))
        pixels_CHW = torch.from_numpy(pixels_HWC).permute(2, 0, 1) / 127.5 - 1
        return {"pixel_values": pixels_CHW, "labels": self.classes.index(path.parent.name)}


def main(name: str, data: str, batch: str, num_steps: str, settings: str) -> None:
    """Train a model. The settings `tuned` add channels last, or groups of equal length."""
    is_tuned = settings == "tuned"
    options: dict[str, Any] = {}
    if Path(data).is_dir():
        samples: Any = Photos(Path(data))
        tokenizer = None
        model = transformers.AutoModelForImageClassification.from_pretrained(name)
        if is_tuned:
            model.to(memory_format=torch.channels_last)
    else:
        tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        with open(data, encoding="utf-8", newline="") as file:
            samples = [
                {**tokenizer(row["text"], truncation=True), "labels": int(row["label"] == "b")}
                for row in csv.DictReader(file)
            ]
        model = transformers.AutoModelForSequenceClassification.from_pretrained(name)
        if is_tuned:
            options["train_sampling_strategy"] = "group_by_length"
    has_bfloat16 = torch.cuda.is_bf16_supported(including_emulation=False)
    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=int(batch),
        max_steps=int(num_steps),
        bf16=has_bfloat16,
        fp16=not has_bfloat16,
        dataloader_num_workers=2,
        remove_unused_columns=False,
        save_strategy="no",
        report_to="none",
        **options,
    )
    transformers.Trainer(model, arguments, None, samples, processing_class=tokenizer).train()


if __name__ == "__main__":
    main(*sys.argv[1:])
