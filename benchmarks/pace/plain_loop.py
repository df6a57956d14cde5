"""Trains a shape without Coterie: in a plain loop, with `DataLoader` workers, or with DDP.

It evaluates after each epoch, saves at the end, and logs the events that the analysis reads.
"""

from __future__ import annotations

import csv
import json
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from PIL import Image
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.pace import workloads
from benchmarks.pace.device import this_cell
from benchmarks.pace.shapes import CLASSES, MAX_TOKENS, SHAPES, Shape

JITTER = 0.1  # the default of Coterie's image task


class Photos:
    """Decodes files to the same bytes as Coterie's image task."""

    def __init__(self, folder: Path, side_pixels: int) -> None:
        self._paths = sorted(folder.glob("*/*.jpg"))
        self._size = side_pixels, side_pixels

    def __len__(self) -> int:
        return len(self._paths)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        with Image.open(path := self._paths[index]) as image:
            pixels_HWC = np.array(image.convert("RGB").resize(self._size, Image.Resampling.BICUBIC))
        return torch.from_numpy(pixels_HWC).permute(2, 0, 1), CLASSES.index(path.parent.name)


class PhotoModel(nn.Module):
    """Normalises and augments bytes on the device."""

    def __init__(self) -> None:
        super().__init__()
        self.head = workloads.Paced(copies_inputs=False)

    def forward(self, pixels_BCHW: Tensor) -> Tensor:
        def finish() -> Tensor:
            images_BCHW = pixels_BCHW / 127.5 - 1
            if not self.training:
                return images_BCHW
            draws_B3 = JITTER * (2 * torch.rand(len(images_BCHW), 3) - 1)
            zooms_B22 = (1 + draws_B3[:, :1, None]) * torch.eye(2)
            maps_B23 = torch.cat([zooms_B22, 2 * draws_B3[:, 1:, None]], dim=2)
            grid = F.affine_grid(maps_B23, list(images_BCHW.shape), align_corners=False)
            return F.grid_sample(images_BCHW, grid, padding_mode="border", align_corners=False)

        return self.head(workloads.price_images(pixels_BCHW, self.training, finish))


class TextModel(nn.Module):
    def __init__(self) -> None:
        from transformers import BertModel

        super().__init__()
        self.encoder = BertModel.from_pretrained("encoder", add_pooling_layer=False)
        self.head = workloads.text_head()

    def forward(self, tokens_BT: Tensor) -> Tensor:
        outputs = self.encoder(input_ids=tokens_BT, attention_mask=(tokens_BT > 0).long())
        return self.head(outputs.last_hidden_state.mean(1))


def read_texts(part: str) -> list[tuple[Tensor, int]]:
    from transformers import AutoTokenizer

    with open(f"data/{part}.csv", newline="") as file:
        texts, labels = zip(*[*csv.reader(file)][1:], strict=True)
    tokenize = AutoTokenizer.from_pretrained("encoder")
    rows = tokenize([*texts], truncation=True, max_length=MAX_TOKENS)["input_ids"]
    return [*zip(map(torch.tensor, rows), map(CLASSES.index, labels), strict=True)]


def pad(rows: Sequence[tuple[Tensor, int]]) -> tuple[Tensor, Tensor]:
    texts, labels = zip(*rows, strict=True)
    return nn.utils.rnn.pad_sequence([*texts], batch_first=True), torch.tensor(labels)


class Batches:
    """One rank's part of each batch, in a new order for each epoch."""

    def __init__(self, num: int, batch: int, rank: int) -> None:
        self._num = num
        self._batch = batch
        self._rank = rank
        self._random = torch.Generator().manual_seed(this_cell().seed)

    def __iter__(self) -> Iterator[list[int]]:
        hosts = this_cell().hosts
        for indices in torch.randperm(self._num, generator=self._random).split(self._batch):
            if len(indices) < hosts:  # DDP waits for every rank in every step.
                indices = indices.repeat(hosts)[:hosts]
            yield indices[self._rank :: hosts].tolist()


def loader(shape: Shape, part: str, rank: int) -> Iterable[Any]:
    if shape.data == "photos":
        data = Photos(Path("data", part), this_cell().side_pixels)
    else:
        data = read_texts(part) if shape.data == "texts" else workloads.dataset(part)
    batches = Batches(len(data), shape.batch, rank)
    workers = num_workers(shape)
    options = {"num_workers": workers, "persistent_workers": workers > 0}
    if isinstance(data, TensorDataset):  # Indexing a whole batch is much faster than collating it.
        return DataLoader(data, sampler=batches, batch_size=None, **options)
    collate = pad if shape.data == "texts" else None
    return DataLoader(data, batch_sampler=batches, collate_fn=collate, **options)


def num_workers(shape: Shape) -> int:
    """Return a host's part of the cores. DDP gets workers only where they help."""
    cell = this_cell()
    if cell.side == "loader" or (cell.side == "ddp" and shape.data == "photos"):
        return max(1, len(os.sched_getaffinity(0)) // cell.hosts)
    return 0


def log(kind: str, **fields: Any) -> None:
    member = this_cell().names[int(os.environ.get("RANK", 0))]
    event = {"kind": kind, "time_s": time.time(), "member": member, **fields}
    with open("events.jsonl", "a") as file:
        print(json.dumps(event), file=file)


def train_epoch(
    model: nn.Module, paced: workloads.Paced, optimizer: Any, batches: Iterable[Any]
) -> None:
    input_s = exchange_s = 0.0
    asked_s = time.time()
    for inputs, labels in batches:
        input_s += time.time() - asked_s
        optimizer.zero_grad()
        loss = F.cross_entropy(model(inputs), labels)
        before_s = time.time() - paced.emulation.training_s
        loss.backward()
        exchange_s += time.time() - paced.emulation.training_s - before_s
        optimizer.step()
        asked_s = time.time()
    log("work", input_s=input_s, exchange_s=exchange_s if dist.is_initialized() else 0.0)


@torch.no_grad()
def evaluate(model: nn.Module, batches: Iterable[Any]) -> None:
    began_s = time.time()
    totals = torch.zeros(2)
    model.eval()
    for inputs, labels in batches:
        totals += torch.tensor(
            [F.cross_entropy(model(inputs), labels, reduction="sum"), len(labels)]
        )
    model.train()
    if dist.is_initialized():
        dist.all_reduce(totals)
    log(
        "scores", seconds=time.time() - began_s, metrics={"test_loss": float(totals[0] / totals[1])}
    )


def main() -> None:
    cell = this_cell()
    shape = SHAPES[cell.shape]
    rank = int(os.environ.get("RANK", 0))
    torch.manual_seed(cell.seed)
    train, test = (loader(shape, part, rank) for part in ("train", "test"))
    model = module = {"photos": PhotoModel, "texts": TextModel}.get(shape.data, workloads.Paced)()
    if cell.hosts > 1:
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(
            module, init_sync=False, gradient_as_bucket_view=True
        )
    optimizer = workloads.optimizer(model.parameters())
    for _ in range(cell.epochs):
        train_epoch(model, getattr(module, "head", module), optimizer, train)
        evaluate(module, test)
    if rank == 0:
        torch.save([module.state_dict(), optimizer.state_dict()], "checkpoint.pt")
    if cell.hosts > 1:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
