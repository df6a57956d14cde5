"""The columns of the table which checks that a delivered model reproduces the printed score.

A row trains a run in the working directory, and names its held-out data:

    summary = train("train rows.csv --label y --validation held.csv")
    check_row("runs/rows", best_metrics(summary), Rows("held.csv", "y", ["no", "yes"]))

Any run folder can be checked, such as a guest's copy. `pytest -s` prints each cell's difference.
"""

from __future__ import annotations

import base64
import csv
import importlib.util
import json
import re
import urllib.request
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image
from safetensors.torch import load_file
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.serving.loading import delivery
from tests.support.http_server import serving

TOLERANCE = 2e-6  # relative to the score, if that exceeds 1


class Refused(Exception):
    """A command has ended with a usage error."""


def command(line):
    """Run a command with `--json`, and return its result with the key `screen` added."""
    done = CliRunner().invoke(app, [*line.split(), "--json"], catch_exceptions=False)
    result = json.loads(done.stdout.splitlines()[-1])
    if done.exit_code == 2:
        raise Refused(result["error"])
    assert done.exit_code == 0, done.output
    return {**result, "screen": done.stderr}


def train(line):
    """Return the summary of a run, whose screen and `coterie runs` must show the best score."""
    summary = command(line)
    runs = {each["name"]: each for each in command("runs")["runs"]}
    listed = runs[Path(summary["folder"]).name]
    assert listed["are_best"]
    assert [*listed["scores"].values()] == [each["value"] for each in summary["best"]]
    if len(summary["best"]) == 1:
        shown = re.search(r"result (.*?)\(best\s+weights\)", summary["screen"], re.DOTALL)[1]
        loss = float(re.search(r"\stest_loss\s+([\d.e+-]+)", shown)[1])
        assert loss == pytest.approx(summary["best"][0]["metrics"]["test_loss"], rel=1e-3)
    return summary


def best_metrics(summary, task=""):
    """Return the metrics of the best weights, which must differ clearly from the last ones."""
    prefix = f"{task}/" if task else ""
    files = {Path(each["path"]).stem: each["metrics"] for each in summary["best"]}
    best = files.get(f"best-{task}") or {
        name.removeprefix(prefix): value
        for name, value in files["best"].items()
        if name.startswith(prefix)
    }
    last_loss = summary["metrics"][f"{prefix}test_loss"]
    assert abs(last_loss - best["test_loss"]) > 1000 * TOLERANCE, "The run must overfit."
    return best


def check_row(run, printed, held_out, *, refused=None, without=()):
    """Check that each column gives the printed metrics, or the error in `refused[column]`."""
    refused = {**held_out.refused, **(refused or {})}
    printed = {**printed, "rmse": -printed.get("negative_rmse", np.nan)}
    wrong = {}
    for column in (each for each in held_out.columns if each not in without):
        try:
            found = getattr(held_out, column)(run)
        except Refused as error:
            print(f"cell {run} {column}: refused")
            if column not in refused or refused[column] not in str(error):
                wrong[column] = str(error)
            continue
        differences = [abs(v - printed[n]) / max(1, abs(printed[n])) for n, v in found.items()]
        print(f"cell {run} {column}: {np.max(differences):.1e}")
        if column in refused or not np.max(differences) <= TOLERANCE:
            wrong[column] = found
    assert not wrong, f"The run has printed {printed}, but delivers {wrong}."


@contextmanager
def spoil_delivered_models():
    """Give other weights to the models that the checks of runs in this process build."""
    differs = delivery._differs

    def spoiled(build):
        module = build()
        for parameter in module.parameters():
            parameter.data = parameter.data + torch.randn_like(parameter)
        return module

    with patch.object(
        delivery, "_differs", lambda *given: differs(*given[:2], partial(spoiled, given[2]))
    ):
        yield


@contextmanager
def served(run):
    """Serve a run on loopback, and yield a function that posts JSON. NAME is the model's name."""
    model = ServeSettings(name="NAME").open_models([str(run)])
    with serving(model) as (port, _):

        def post(path, **body):
            url = f"http://127.0.0.1:{port}{path}"
            with urllib.request.urlopen(url, json.dumps(body).encode(), timeout=120) as response:
                return json.load(response)

        yield post


def opened_export(run, options=""):
    """Export a run for Hugging Face, and run the call that the command prints."""
    result = command(f"export {run} --to huggingface {options}")
    import peft
    import transformers

    names = re.findall(r"\b([A-Z]\w+)(?:\.from_pretrained)?\(", result["opens_with"])
    scope = {name: getattr(peft if "Peft" in name else transformers, name) for name in names}
    return eval(result["opens_with"], scope).eval(), result["path"]


class Samples:
    """Held-out samples with a class or a number each. Every column is a method."""

    columns = ("load", "evaluate", "predict", "safetensors", "torch_export", "huggingface", "serve")
    columns += ("onnx",) * bool(importlib.util.find_spec("onnxscript"))

    def __init__(self, path, instances, labels, classes, output):
        self.path = path
        self.instances = instances
        self.labels = labels
        self.classes = classes
        self.output = output
        self.refused = {"huggingface": "not a transformers or peft model"}

    def score(self, outputs):
        if isinstance(outputs, dict):
            outputs = outputs["logits" if "logits" in outputs else self.output]
        outputs = torch.as_tensor(outputs).detach().double().reshape(len(self.labels), -1)
        if not self.classes:
            errors = outputs[:, 0] - torch.tensor([*map(float, self.labels)])
            return {"rmse": errors.square().mean().sqrt().item()}
        targets = torch.tensor([*map(self.classes.index, self.labels)])
        accuracy = (outputs.argmax(1) == targets).double().mean().item()
        return {"accuracy": accuracy, "test_loss": F.cross_entropy(outputs, targets).item()}

    def score_rows(self, rows):
        """Score predictions in JSON. The accuracy is that of the classes that they name."""
        if not isinstance(rows[0], dict):
            return self.score(rows)
        scores = self.score([row[self.output] for row in rows])
        if (key := f"{self.output}_prediction".removeprefix("output_")) in rows[0]:
            names = [self.classes[r[key]] if isinstance(r[key], int) else r[key] for r in rows]
            scores["accuracy"] = np.mean(np.array(names) == self.labels)
        return scores

    def inputs(self, run):
        return coterie.preprocess(run, self.path)

    def load(self, run):
        return self.score(coterie.load(run)(self.inputs(run)))

    def evaluate(self, run):
        found = command(f"evaluate {run} {self.path}")
        return {n: found[n] for n in (("accuracy", "test_loss") if self.classes else ("rmse",))}

    def predict(self, run, options=""):
        return self.score_rows(command(f"predict {run} {self.path} {options}")["answers"])

    def serve(self, run):
        with served(run) as post:
            response = post("/v1/models/NAME:predict", instances=self.instances)
        return self.score_rows(response["predictions"])

    def safetensors(self, run):
        module = coterie.load(run)
        for tensor in module.state_dict().values():
            tensor.zero_()
        module.load_state_dict(load_file(command(f"export {run} --to safetensors")["path"]))
        return self.score(module(self.inputs(run)))

    def torch_export(self, run):
        result = command(f"export {run} --to torch-export")
        outputs = torch.export.load(result["path"]).module()(self.inputs(run))
        described = json.loads(Path(result["description"]).read_bytes())
        names = [each["name"] for each in described["outputs"]]
        return self.score(outputs[names.index(self.output)] if len(names) > 1 else outputs)

    def onnx(self, run):
        import onnxruntime

        session = onnxruntime.InferenceSession(command(f"export {run} --to onnx")["path"])
        return self.score(session.run([self.output], {"input": self.inputs(run).numpy()})[0])

    def huggingface(self, run):
        return self.score(opened_export(run)[0](self.inputs(run)))


class Rows(Samples):
    """A CSV file. Without `classes`, its label is a number."""

    def __init__(self, path, label, classes=()):
        with open(path, encoding="utf-8", newline="") as file:
            rows = [*csv.DictReader(file)]
        records = [{name: v or None for name, v in row.items() if name != label} for row in rows]
        super().__init__(path, records, [row[label] for row in rows], classes, "output")


class Images(Samples):
    """A folder with a subfolder for each class. `output` names the head of a multi-task model."""

    def __init__(self, path, output="output"):
        self.files = sorted(Path(path).glob("*/*"))
        images = [{"b64": base64.b64encode(each.read_bytes()).decode()} for each in self.files]
        labels = [each.parent.name for each in self.files]
        super().__init__(path, images, labels, sorted({*labels}), output)


class Chats:
    """A JSONL file of `messages`, for a model with the template `CHATML` and a byte tokenizer."""

    columns = ("load", "evaluate", "predict", "serve", "huggingface", "merged", "reopened")
    columns += ("safetensors", "torch_export", "onnx")

    def __init__(self, path, tokenizer, max_length=None):
        self.path = path
        self.tokenizer = tokenizer
        self.max_length = max_length
        self.chats = [json.loads(line)["messages"] for line in Path(path).read_bytes().splitlines()]
        self.refused = dict.fromkeys(("safetensors", "torch_export", "onnx"), "--to huggingface")

    def score(self, log_probabilities, tokenizer=None):
        """Return the mean loss of the responses' tokens, including those that end a turn."""
        tokenizer = tokenizer or self.tokenizer
        losses = []
        for chat in self.chats:
            values = log_probabilities(_tokens(tokenizer, chat)[: self.max_length])
            for turn in (n for n, message in enumerate(chat) if message["role"] == "assistant"):
                start = len(_tokens(tokenizer, chat[:turn], add_generation_prompt=True))
                end = len(_tokens(tokenizer, chat[: turn + 1])) - 1  # A line break follows.
                losses += values[start - 1 : end - 1]
        return {"test_loss": -np.mean(losses)}

    @torch.no_grad()
    def score_model(self, model, tokenizer=None):
        def log_probabilities(tokens):
            logits = model(input_ids=torch.tensor([tokens])).logits[0].float()
            return logits.log_softmax(1)[range(len(tokens) - 1), tokens[1:]].tolist()

        return self.score(log_probabilities, tokenizer)

    def load(self, run):
        return self.score_model(coterie.load(run))

    def evaluate(self, run):
        return {"test_loss": command(f"evaluate {run} {self.path}")["test_loss"]}

    def predict(self, run):
        """Responses have no loss, so they must equal those of a model with the printed loss."""
        model = coterie.load(run)
        prompts = [chat[:1] for chat in self.chats]
        Path("prompts.jsonl").write_text("\n".join(json.dumps({"messages": p}) for p in prompts))
        rows = command(f"predict {run} prompts.jsonl --use max_tokens=8")["answers"]
        stops = [self.tokenizer.eos_token_id, _tokens(self.tokenizer, self.chats[0])[-2]]
        for prompt, row in zip(prompts, rows, strict=True):
            tokens = torch.tensor([_tokens(self.tokenizer, prompt, add_generation_prompt=True)])
            [whole] = model.generate(input_ids=tokens, max_new_tokens=8, eos_token_id=stops)
            expected = self.tokenizer.decode(whole[tokens.shape[1] :], skip_special_tokens=True)
            assert row["output"] == expected
        return self.score_model(model)

    def serve(self, run):
        def log_probabilities(tokens):
            options = {"echo": True, "logprobs": 1, "max_tokens": 0}
            [choice] = post("/v1/completions", model="NAME", prompt=tokens, **options)["choices"]
            return choice["logprobs"]["token_logprobs"][1:]

        with served(run) as post:
            return self.score(log_probabilities)

    def huggingface(self, run, options=""):
        from transformers import AutoTokenizer

        model, folder = opened_export(run, options)
        return self.score_model(model, AutoTokenizer.from_pretrained(folder))

    def merged(self, run):
        return self.huggingface(run, "--merge")

    def reopened(self, run):
        """Score the export as Coterie itself opens it."""
        return self.load(command(f"export {run} --to huggingface")["path"])

    def safetensors(self, run):
        return command(f"export {run} --to safetensors")

    def torch_export(self, run):
        return command(f"export {run} --to torch-export")

    def onnx(self, run):
        return command(f"export {run} --to onnx")


def _tokens(tokenizer, chat, **options):
    return tokenizer.apply_chat_template(chat, return_dict=False, **options)


# The labels of the following data are mostly noise, so that a model overfits at once.

CLASSES = ["no", "yes", "也许"]
WORDS = ["the", "parcel", "was", "late", "fine", "broken", "包裹很好", "太慢了", "Größe"]
RARE_CELLS = {
    "age": ["", "NA", "?", "-999", "1e6", "-4", " 31 "],
    "price": ["", "12", "$9,999,999.00"],
    "city": ["", "Atlantis", "OSLO", " Oslo", "7", "-999"],
    "day": ["", "2031-12-31", "01/02/1999"],
    "note": ["", "NA", "42", "从未见过的句子。" * 40, " ".join(WORDS * 90), 'a "b",\nc 🙂'],
}


def write_rows(*columns):
    """Write rows.csv and held.csv with some columns. Only held.csv has the rare cells."""
    rng = np.random.default_rng(0)
    rows = [
        {
            "age": rng.integers(18, 80),
            "price": f"${rng.uniform(5, 3000):,.2f}",
            "city": rng.choice(["Oslo", "Lima", "北京"]),
            "day": f"{rng.integers(1, 29):02}/{rng.integers(1, 13):02}/2024",
            "note": " ".join(rng.choice(WORDS, 6)),
            "answer": rng.choice(CLASSES),
            "amount": round(rng.normal(500, 90), 2),
        }
        for _ in range(100)
    ]
    rare = [(name, cell) for name, cells in RARE_CELLS.items() for cell in cells]
    for row, (name, cell) in zip(reversed(rows), rare, strict=False):
        row[name] = cell
    for path, part in (("rows.csv", rows[:64]), ("held.csv", rows[64:])):
        with open(path, "w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, columns, extrasaction="ignore")
            writer.writeheader()
            writer.writerows(part)


def write_images(folder, classes=("cat", "dog"), is_rare=False):
    """Write eight images for each class. Rare ones have other modes, sizes and orientations."""
    rng = np.random.default_rng([*folder.encode()])
    rotation = Image.Exif()
    rotation[0x0112] = 6
    for name in classes:
        (path := Path(folder, name)).mkdir(parents=True)
        for number in range(8):
            image = Image.fromarray(rng.integers(256, size=(8, 8, 4), dtype=np.uint8))
            image.convert("RGB").save(path / f"{number}.png")
        if is_rare:
            for mode in ("RGBA", "L", "LA", "P", "1"):
                image.convert(mode).save(path / f"mode-{mode}.png")
            image.convert("CMYK").save(path / "cmyk.jpg")
            image.convert("RGB").resize((30, 11)).save(path / "rotated.jpg", exif=rotation)
            Image.fromarray(rng.integers(1 << 16, size=(9, 9), dtype=np.uint16)).save(
                path / "16.png"
            )
