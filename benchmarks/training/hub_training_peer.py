"""Fine-tune a model with Trainer and the settings of a job file, and print its scores as JSON."""

import argparse
import csv
import json
from pathlib import Path

import torch
import yaml


def text_parts(task: dict) -> dict:
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(name := task["pretrained"])
    has_pairs = task["kind"] == "seq2seq"

    def read(file: str) -> list:
        _, *rows = csv.reader(Path(file).read_text("utf-8").splitlines())
        if has_pairs:
            return [tokenizer(text, text_target=label) for text, label in rows]
        limit = {"truncation": True, "max_length": task["columns"][0]["max_tokens"]}
        return [{**tokenizer(text, **limit), "label": int(label)} for text, label in rows]

    parts = {"train_dataset": read(task["train"]), "eval_dataset": read(task["test"])}
    if has_pairs:
        model = transformers.AutoModelForSeq2SeqLM.from_pretrained(name)
        parts["data_collator"] = transformers.DataCollatorForSeq2Seq(tokenizer)
    else:
        model = transformers.AutoModelForSequenceClassification.from_pretrained(name)
        parts["compute_metrics"] = lambda p: {"accuracy": (p[0].argmax(1) == p[1]).mean()}
    return parts | {"model": model, "processing_class": tokenizer}


def detection_parts(task: dict, order: list[int]) -> dict:
    import transformers
    from PIL import Image

    processor = transformers.AutoImageProcessor.from_pretrained(name := task["pretrained"])

    def read(file: str) -> list:
        coco = json.loads(Path(task["train"], file).read_text())
        return [
            (i, [a for a in coco["annotations"] if a["image_id"] == i["id"]])
            for i in coco["images"]
        ]

    def collate(samples: list) -> dict:
        images = [Image.open(Path(task["train"], image["file_name"])) for image, _ in samples]
        boxes = [{"image_id": image["id"], "annotations": own} for image, own in samples]
        return processor(images=images, annotations=boxes, return_tensors="pt")

    train = read(task["annotations"])
    return {
        "model": transformers.AutoModelForObjectDetection.from_pretrained(name),
        "train_dataset": [train[index] for index in order],
        "eval_dataset": read(task["test_annotations"]),
        "data_collator": collate,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("job", type=Path)
    parser.add_argument("order", type=int, nargs="*", help="of a detector's training images")
    args = parser.parse_args()
    import transformers

    job = yaml.safe_load(args.job.read_text("utf-8"))
    task, rates = job["task"], job["optimizer"]["with"]
    transformers.set_seed(job["seed"])
    parts = detection_parts(task, args.order) if args.order else text_parts(task)
    groups = [
        {"params": [each], "lr": rates["head_lr" if name.startswith("classifier.") else "lr"]}
        for name, each in parts["model"].named_parameters()
    ]
    adamw = torch.optim.AdamW(groups, weight_decay=rates.get("weight_decay", 0.01), fused=True)
    settings = transformers.TrainingArguments(
        "peer",
        per_device_train_batch_size=job["batch"],
        per_device_eval_batch_size=1 if args.order else 8,
        num_train_epochs=1,
        max_grad_norm=0.0 if task["kind"] == "table" else 1.0,
        train_sampling_strategy="sequential" if args.order else "random",
        seed=job["seed"],
        remove_unused_columns=False,
        report_to="none",
    )
    decay = torch.optim.lr_scheduler.LinearLR(adamw, **job["scheduler"]["with"])
    trainer = transformers.Trainer(args=settings, optimizers=(adamw, decay), **parts)
    loss = trainer.train().training_loss
    print(json.dumps({"loss": loss, **trainer.evaluate()}))


if __name__ == "__main__":
    main()
