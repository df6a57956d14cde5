"""Time one epoch of `coterie finetune` against Trainer with the same settings, as whole commands.

BERT learns SST-2 (Socher et al. 2013), T5 learns Multi30k (Elliott et al. 2016), and DETR learns
the blood cells of BCCD. DETR runs without dropout and on equal batches, so its losses must agree.
"""

from __future__ import annotations

import csv
import gzip
import json
import random
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import chdir
from itertools import product
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from benchmarks.common.data import data_file
from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from coterie.training.sample_order import SampleOrder

SST2 = "https://github.com/clairett/pytorch-sentiment-classification/tree/master/data/SST2"
MULTI30K = "https://github.com/multi30k/dataset/tree/master/data/task1/raw"
BCCD = "https://github.com/Shenggan/BCCD_Dataset"
PEER = Path(__file__).with_name("hub_training_peer.py")
CELLS = ["RBC", "WBC", "Platelets"]
NUM_IMAGES = 8


def write_texts(train: list[Any], test: list[Any], num_rows: int) -> list[str]:
    for name, rows, num in (("train", train, num_rows), ("test", test, num_rows // 5)):
        with open(f"{name}.csv", "w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows([("text", "label"), *random.Random(0).sample(rows, num)])
    return ["train.csv", "--validation=test.csv"]


def bert(num_rows: int) -> list[str]:
    texts = (data_file(f"sst2/{name}.tsv", SST2).read_text("utf-8") for name in ("train", "dev"))
    train, test = ([line.split("\t") for line in each.splitlines()] for each in texts)
    return ["google-bert/bert-base-uncased", *write_texts(train, test, num_rows)]


def t5(num_rows: int) -> list[str]:
    def read(split: str) -> list[Any]:
        files = (data_file(f"multi30k/{split}.{each}.gz", MULTI30K) for each in ("en", "de"))
        english, german = (gzip.decompress(f.read_bytes()).decode().splitlines() for f in files)
        return [
            (f"translate English to German: {a}", b) for a, b in zip(english, german, strict=True)
        ]

    return ["google-t5/t5-small", *write_texts(read("train"), read("val"), num_rows)]


def detr(num_rows: int) -> list[str]:
    import transformers

    name = "facebook/detr-resnet-50"
    transformers.set_seed(0)
    changes = {"id2label": dict(enumerate(CELLS)), "dropout": 0.0, "ignore_mismatched_sizes": True}
    transformers.AutoModelForObjectDetection.from_pretrained(name, **changes).save_pretrained(
        "detr"
    )
    size = {"shortest_edge": 240, "longest_edge": 320}
    transformers.AutoImageProcessor.from_pretrained(name, size=size).save_pretrained("detr")
    files = sorted(data_file("BCCD/Annotations/BloodImage_00000.xml", BCCD).parent.iterdir())
    write_cells(files[:NUM_IMAGES], Path("cells/train.json"))
    write_cells(files[-NUM_IMAGES:], Path("cells/val.json"))
    return ["detr", "cells"]


def write_cells(files: list[Path], path: Path) -> None:
    path.parent.mkdir(exist_ok=True)
    images, boxes = [], []
    for number, file in enumerate(files):
        shutil.copy(file.parents[1] / "JPEGImages" / f"{file.stem}.jpg", path.parent)
        images.append({"id": number, "file_name": f"{file.stem}.jpg"})
        for each in ElementTree.parse(file).iter("object"):
            left, top, right, bottom = (int(side.text) for side in each.find("bndbox"))
            box = [left, top, right - left, bottom - top]
            ids = {"image_id": number, "category_id": CELLS.index(each.findtext("name"))}
            boxes.append({**ids, "bbox": box, "area": box[2] * box[3]})
    categories = [{"id": number, "name": name} for number, name in enumerate(CELLS)]
    path.write_text(json.dumps({"images": images, "annotations": boxes, "categories": categories}))


def run(*words: object) -> tuple[float, Any]:
    began_s = time.monotonic()
    done = subprocess.run([sys.executable, *map(str, words)], capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(done.stderr)
    return time.monotonic() - began_s, json.loads(done.stdout[done.stdout.rfind("\n{") + 1 :])


def compare(arguments: list[str], seed: int) -> Row:
    options = "--epochs=1", "--agents=1", "--name=own", f"--seed={seed}", "--json"
    own_s, own = run("-m", "coterie.cli", "finetune", *arguments, *options)
    order = SampleOrder(NUM_IMAGES, seed).order(0) if "cells" in arguments else ()
    peer_s, peer = run("-P", PEER, "own.yaml", *order)
    row = {"own_s": own_s, "peer_s": peer_s, "speed": peer_s / own_s}
    row |= {"own_loss": own["metrics"]["test_loss"], "peer_loss": peer["eval_loss"]}
    if own["metrics"].keys() == {"test_loss"}:  # Trainer weights its test batches by their texts.
        return row | {"peer_loss": token_loss(next(Path("peer").glob("checkpoint-*")))}
    return row | {
        "own_accuracy": own["metrics"].get("accuracy"),
        "peer_accuracy": peer.get("eval_accuracy"),
    }


def token_loss(model: Path) -> float:
    from coterie.config.hub_specs import Seq2SeqSpec
    from coterie.tasks.hub.seq2seq import Seq2Seq

    task = Seq2Seq(
        "peer", Seq2SeqSpec(pretrained=str(model), train="train.csv", test="test.csv"), "."
    )
    return task.score(task.build())["test_loss"]


def main() -> None:
    parts = {each.__name__: each for each in (bert, t5, detr)}
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--models", nargs="+", choices=parts, default=[*parts])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--rows", type=int, default=800, help="the number of training texts")
    args = parser.parse_args()
    results = Results(args, [])
    for seed, name in () if args.show else product(args.seeds, args.models):
        with tempfile.TemporaryDirectory() as folder, chdir(folder):
            row = {"model": name, **compare(parts[name](args.rows), seed)}
        progress(str(row))
        results.add([row])
    print_table("One epoch", results.measured, "model")


if __name__ == "__main__":
    main()
