"""Compare the modelled time of image models and text encoders with that of transformers' Trainer.

Needs g++, transformers, accelerate, and GSM8K and Self-Instruct in COTERIE_DATA.

A modelled time is no measurement. It comes from the prices of the emulated GPU, whose README states
their limits. Both sides train all weights with the batch size that Coterie chooses. The figures are
those of steady steps, without evaluations and checkpoints.

The models have real shapes and random weights. The texts are the questions, answers and
instructions of the two data sets. Trainer uses mixed precision, loader workers and dynamic padding.
When it is tuned, it also uses channels last for images, and batches of texts of similar length.
"""

from __future__ import annotations

import csv
import json
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common.data import GSM8K, data_file
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.gpu.lora import SELF_INSTRUCT
from benchmarks.gpu.measure import CARDS, run_on_card

TOKENIZER = "sentence-transformers/all-MiniLM-L6-v2"  # It has the vocabulary of BERT.
NUM_TRAIN, NUM_TEST = 512, 16
NUM_FIRST_STEPS = 4  # which are not counted
# The default configurations of these types are ViT-B/16, ResNet-50, DistilBERT and BERT-base.
# Nothing was tuned for ConvNeXt-T.
IMAGE_MODELS = ("vit", "resnet", "convnext")
TEXT_MODELS = ("distilbert", "bert")
SIDES = ("Coterie", "Trainer", "Trainer, tuned")


def save_model(folder: Path, kind: str) -> None:
    import transformers

    if kind in IMAGE_MODELS:
        config = transformers.AutoConfig.for_model(kind)
        model = transformers.AutoModelForImageClassification.from_config(config)
        size = {"height": 224, "width": 224}
        processor = {"image_processor_type": "ViTImageProcessor", "size": size}
        folder.mkdir()
        (folder / "preprocessor_config.json").write_text(json.dumps(processor))
    else:
        config = transformers.AutoConfig.for_model(kind)
        model = transformers.AutoModelForSequenceClassification.from_config(config)
        transformers.AutoTokenizer.from_pretrained(TOKENIZER).save_pretrained(folder)
    model.save_pretrained(folder)


def save_photos(folder: Path, rng: random.Random) -> None:
    from PIL import Image

    for side, num in (("photos", NUM_TRAIN), ("test-photos", NUM_TEST)):
        for number in range(num):
            place = folder / side / "ab"[number % 2]
            place.mkdir(parents=True, exist_ok=True)
            image = Image.frombytes("RGB", (8, 6), rng.randbytes(144)).resize((320, 240))
            image.save(place / f"{rng.randbytes(8).hex()}.jpg")


def save_texts(folder: Path, rng: random.Random) -> None:
    with data_file("gsm8k/train.jsonl", GSM8K).open() as lines:
        problems = [text for each in map(json.loads, lines) for text in each.values()]
    with data_file("self-instruct/seed_tasks.jsonl", SELF_INSTRUCT).open() as lines:
        instructions = [each["instruction"] for each in map(json.loads, lines)]
    texts = rng.sample(problems, NUM_TRAIN + NUM_TEST - len(instructions)) + instructions
    rng.shuffle(texts)
    for name, own in (("texts.csv", texts[:NUM_TRAIN]), ("test-texts.csv", texts[NUM_TRAIN:])):
        with (folder / name).open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([("text", "label"), *((t, rng.choice("ab")) for t in own)])


def steps_of(model: str) -> tuple[int, int]:
    """Return Coterie's default batch size, and the steps. Texts differ, so they take an epoch."""
    return (32, 10) if model in IMAGE_MODELS else (16, NUM_TRAIN // 16)


def command_of(side: str, model: str, card: str) -> list[object]:
    data = "photos" if model in IMAGE_MODELS else "texts.csv"
    batch, num_steps = steps_of(model)
    if side != "Coterie":
        peer = Path(__file__).with_name("encoders_peer.py")
        settings = "tuned" if "tuned" in side else "usual"
        return [sys.executable, peer, model, data, batch, num_steps, settings]
    columns = [] if model in IMAGE_MODELS else ["--label", "label"]
    return [
        *(Path(sys.executable).with_name("coterie"), "finetune", f"./{model}", data, *columns),
        *("--validation", f"test-{data}", "--batch", batch, "--steps", num_steps),
        # Checkpoints follow the real clock, on which an emulated step takes seconds.
        *("--set", "checkpoint_every_s=3600", "--name", f"{model}-{card}"),
    ]


def measure(folder: Path, model: str, card: str, sides: list[str]) -> Iterator[Row]:
    for side in sides:
        progress(f"{model} on the {card} with {side}")
        command = command_of(side, model, card)
        [step] = run_on_card(command, folder, card, range(NUM_FIRST_STEPS, steps_of(model)[1]))
        yield {"model": model, "card": card, "side": side, **step}


def comparisons(rows: list[Row]) -> Iterator[Row]:
    for own in select(rows, side="Coterie"):
        case = {key: own[key] for key in ("model", "card", "seed")}
        peers = [row for row in select(rows, **case) if row is not own]
        yield case | {f"against {r['side']}": r["modelled_ms"] / own["modelled_ms"] for r in peers}


def main() -> None:
    models = [*IMAGE_MODELS, *TEXT_MODELS]
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--models", nargs="+", choices=models, default=models)
    parser.add_argument("--cards", nargs="+", choices=CARDS, default=CARDS)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=SIDES)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0], help="of the samples")
    args = parser.parse_args()
    results = Results(args, [])
    for seed in [] if args.show else args.seeds:
        for model in args.models:
            with TemporaryDirectory() as name:
                save_model(Path(name, model), model)
                save_data = save_photos if model in IMAGE_MODELS else save_texts
                save_data(Path(name), random.Random(seed))
                for card in args.cards:
                    rows = measure(Path(name), model, card, args.sides)
                    results.add({"seed": seed, **row} for row in rows)
    columns = ["modelled_ms", "busy_share", "launches", "waits", "stalls", "peak_mib"]
    print_table("A step, modelled", results.measured, "model card side", columns)
    print_table("Coterie's modelled speed", comparisons(results.measured), "model card")


if __name__ == "__main__":
    main()
