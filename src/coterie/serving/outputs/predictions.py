"""Turns files into a model's inputs, and its outputs into the results of `coterie predict`."""

from __future__ import annotations

import codecs
import csv
import io
import json
import math
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from coterie.config.fields import CallableRef
from coterie.config.language_model import LanguageModelSpec
from coterie.config.named_code import THIS_PROCESS
from coterie.data.files.sources import Data, DataSource
from coterie.errors import JobError, quoted
from coterie.llm.chat.image_inputs import process_images
from coterie.llm.generation.request import Request
from coterie.llm.generation.text import as_outputs
from coterie.llm.training_data.chat_examples import image_files
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.runs.spreadsheet_text import escape_formula
from coterie.serving.inputs.extra_column import read_with_column
from coterie.serving.inputs.input_forms import as_run_reads, read_files
from coterie.serving.inputs.preprocessing import read_tensors
from coterie.serving.inputs.raw_tables import federated_task
from coterie.serving.loading.open import OpenedModel, open_model, without_generation
from coterie.serving.loading.source import Source
from coterie.serving.models.language_model import LanguageModel
from coterie.serving.models.model import Arrays, ServedModel
from coterie.serving.models.torch_model import TorchModel, as_array
from coterie.serving.outputs.class_predictions import (
    PREDICTION,
    PROBABILITIES,
    PROBABILITY,
    Prediction,
    describe_outputs,
)
from coterie.serving.rows import predict_in_batches
from coterie.tasks.building.kinds import from_spec
from coterie.tasks.datasets.data_signature import datasets_of, name_inputs
from coterie.tasks.datasets.samples import MapStyle, gather
from coterie.tasks.huggingface import LABELS
from coterie.tasks.post_training import PostTrainingData

BATCH_SIZE = 256
IMAGE_BATCH_SIZE = 32  # the activations of one image can take tens of megabytes
NUM_SHOWN = 10


def preprocess(run: str | Path, data: str | Path, *, runs: str | Path = DEFAULT_RUNS_FOLDER) -> Any:
    """Convert raw data to the input of `coterie.load(run)` and of the run's exports.

    Args:
        run: The name or folder of a run, or `RUN/TASK`.
        data: A file or a folder of images, which is read as `coterie predict` reads it.
        runs: The folder in which runs are looked up by name.

    Returns:
        One batch on the CPU with all samples. Images are in the order of their paths.

    Raises:
        JobError: If the data does not fit the model, or the model generates text.
    """
    if not isinstance(model := open_model(run, device="cpu", runs=runs), TorchModel):
        raise JobError(f"{model.name} generates text. Use its tokenizer, or `coterie.generate`.")
    found = DataSource.of(Path(data))
    spec = Source.find(run, runs).spec
    files = found.path if found.is_image_folder() else as_run_reads(found, spec, "", model.columns)
    return model.preprocessing.prepare(read_files([files], model)[0])


def predict_all(
    model: ServedModel, inputs: Arrays, files: Sequence[str] = ()
) -> Iterator[Prediction]:
    """Yield a prediction for each sample, with its file name if `files` are given."""
    logits: frozenset[str] = getattr(model, "logits", frozenset())
    reads_images = any(spec.content == "image" for spec in getattr(model, "inputs", ()))
    batch_size = IMAGE_BATCH_SIZE if reads_images else BATCH_SIZE
    for start, outputs in predict_in_batches(model, inputs, batch_size):
        predictions = describe_outputs(outputs, model.class_names, logits)
        for sample, prediction in enumerate(predictions, start=start):
            yield {"file": files[sample], **prediction} if files else prediction


def predict_files(
    model: ServedModel, inputs: Arrays, files: Sequence[str], only_file: Data
) -> list[Prediction]:
    """Predict all samples, which come from `files`, or from `only_file` if that list is empty.

    Errors and warnings name the file and the sample.
    """

    def place(sample: int) -> str:
        if not files:
            return f"{only_file}, sample {sample + 1}"
        return f"{files[sample]}, sample {sample - files.index(files[sample]) + 1}"

    predictions: list[Prediction] = []
    try:
        predictions.extend(predict_all(model, inputs, files))
    except JobError:
        num_samples = len(next(iter(inputs.values())))
        for n in range(len(predictions), min(len(predictions) + BATCH_SIZE, num_samples)):
            try:
                model.predict({name: values[n : n + 1] for name, values in inputs.items()})
            except JobError as error:
                raise JobError(f"{place(n)}: {error}") from None
        raise
    if undecided := [n for n, prediction in enumerate(predictions) if None in prediction.values()]:
        print(
            f"{WARNING_PREFIX}{len(undecided)} of {len(predictions)} samples have no "
            f"prediction, because the model's outputs are not finite. The first is "
            f"{place(undecided[0])}.",
            file=sys.stderr,
        )
    return predictions


def predict_with_ids(model: ServedModel, paths: Sequence[Data], column: str) -> list[Prediction]:
    """Predict the rows of tables, and begin each prediction with the row's text in a column."""
    inputs, files, ids = read_with_column(paths, model, column)
    predictions = predict_files(model, inputs, files, paths[0])
    if column in predictions[0] or column in dict(_cells(predictions[0])):
        raise JobError(f"The predictions have their own column {column}. Rename the ID column.")
    return [{column: id_, **each} for id_, each in zip(ids, predictions, strict=True)]


def as_csv(predictions: Iterable[Prediction]) -> Iterator[str]:
    """Yield the lines of a CSV table, with a column for each value other than class logits.

    >>> [*as_csv([{"prediction": "cat", "probability": 0.75, "output": [1.0, -1.0]}])]
    ['prediction,probability', 'cat,0.75']
    >>> [*as_csv([{"output": [1.0, -1.0]}])]
    ['output_0,output_1', '1.0,-1.0']
    """
    rows = [dict(_cells(prediction)) for prediction in predictions]
    names = dict.fromkeys(name for row in rows for name in row)  # outputs may differ in length
    if rows:
        yield _csv_line(names)
    yield from (_csv_line(row.get(name) for name in names) for row in rows)


def _cells(prediction: Prediction) -> Iterator[tuple[str, Any]]:
    """Yield the column names and values of a row, without the logits of a predicted class."""
    for name, value in prediction.items():
        if name.endswith(PROBABILITIES) and isinstance(value, dict):
            prefix = name.removesuffix(PROBABILITIES) + PROBABILITY
            for label, number in value.items():
                yield f"{prefix}_{label}", None if math.isnan(number) else f"{number:.6g}"
        elif not isinstance(value, list):
            is_probability = name.endswith(PROBABILITY) and isinstance(value, float)
            yield name, f"{value:.6g}" if is_probability else value
        elif not {PREDICTION, f"{name}_{PREDICTION}"} & prediction.keys():
            flat = np.asarray(value).ravel().tolist()
            names = [f"{name}_{place}" for place in range(len(flat))] if len(flat) != 1 else [name]
            yield from zip(names, flat, strict=True)


def _csv_line(cells: Iterable[Any]) -> str:
    line = io.StringIO()
    csv.writer(line).writerow(escape_formula(c) if isinstance(c, str) else c for c in cells)
    return line.getvalue().removesuffix("\r\n")


def as_json_values(value: Any) -> Any:
    """Replace NaN and infinity, which JSON does not have, with None.

    >>> as_json_values([{"output": [1.0, float("nan")]}])
    [{'output': [1.0, None]}]
    """
    if isinstance(value, dict):
        return {name: as_json_values(item) for name, item in value.items()}
    if isinstance(value, list):
        return [as_json_values(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def check_suffix(path: Path) -> None:
    """Raise `JobError` if predictions cannot be written to a file of this type."""
    if path.suffix.lower() not in (".csv", ".json", ".jsonl"):
        raise JobError(
            f"Predictions cannot be written to {path.name}. Choose an --out that ends in .csv, "
            ".json or .jsonl."
        )


def write_predictions(predictions: Iterable[Prediction], path: Path) -> int:
    """Write predictions to a .csv, .json or .jsonl file, and return their number."""
    found = list(predictions)
    if path.suffix.lower() == ".csv":
        lines = [*as_csv(found)]
    elif path.suffix.lower() == ".jsonl":
        lines = [json.dumps(prediction, ensure_ascii=False) for prediction in as_json_values(found)]
    else:
        lines = [json.dumps(as_json_values(found), ensure_ascii=False)]
    content = "".join(f"{line}\n" for line in lines).encode(errors="backslashreplace")
    if path.suffix.lower() == ".csv" and not content.isascii():
        content = codecs.BOM_UTF8 + content  # Without it, Excel assumes the system's code page.
    with writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    return len(found)


@contextmanager
def writing(path: Path) -> Iterator[None]:
    """Report an `OSError` while writing a file as a `JobError`."""
    try:
        yield
    except OSError as error:
        raise JobError(
            f"Cannot write {path} ({quoted(error)}). Choose another path with --out."
        ) from error


def predict_test_samples(model: OpenedModel, run: str, runs: Path) -> Iterator[Prediction]:
    """Yield predictions for the first samples of a run's test data, with targets."""
    source = Source.find(run, runs)
    no_samples = JobError(
        f"No input file was given, and {run} has no test data to use instead. Name a file with "
        "samples."
    )
    if getattr(source.spec, "train", None) == "":  # A federation may not name any file.
        raise no_samples
    if isinstance(source.spec, LanguageModelSpec):
        if not isinstance(model, LanguageModel) or getattr(source.spec.online, "tools", None):
            raise no_samples
        yield from _respond_to_validation(model, source.spec, source.root)
        return
    if source.spec is None or not isinstance(model := without_generation(model), TorchModel):
        raise no_samples
    test = getattr(source.spec, "test", None)
    if isinstance(test, CallableRef) and test.call.startswith(f"{THIS_PROCESS}:"):
        raise no_samples
    task: Any
    if source.job is not None and source.job.federation is not None:
        task = federated_task(source.job.model_copy(update={"root": source.root}))
    else:
        task = from_spec(source.name, source.spec, source.root)
    dataset = next((each for each in datasets_of(task, "test") if isinstance(each, MapStyle)), None)
    if dataset is None:  # The task trains on a stream or in an environment.
        raise no_samples
    indices = range(min(NUM_SHOWN, len(dataset)))
    collate = getattr(task, "collate", None)
    data = gather(dataset, indices, collate) if collate else gather(dataset, indices)
    inputs = {name: as_array(tensor) for name, tensor in name_inputs(data).items()}
    prepared = replace(model, preprocessing=read_tensors(model.signature))
    targets = _targets(data, model.class_names)
    for place, prediction in enumerate(predict_all(prepared, inputs)):
        yield {"target": targets[place], **prediction} if targets else prediction


def _respond_to_validation(
    model: LanguageModel, spec: LanguageModelSpec, root: str
) -> Iterator[Prediction]:
    """Yield the responses to the first prompts that the run has held out, with their targets."""
    if spec.objective:
        examples = PostTrainingData.load(spec, root).held_out_examples(NUM_SHOWN)
    else:
        task: Any = from_spec(model.name, spec, root)
        examples = task.examples.validation[:NUM_SHOWN]
    requests = []
    targets = []
    for example in examples:
        tokens, is_trained = example["input_ids"].tolist(), (example["labels"] >= 0).tolist()
        # Plain text has no prompt, so its second half is the target.
        start = len(tokens) // 2 if all(is_trained[1:]) else is_trained.index(True, 1)
        end = [*is_trained, False].index(False, start)
        sampling = model.sampling(temperature=0.0)
        request = Request(tuple(tokens[:start]), sampling, model.default_max_tokens)
        if files := image_files(example):
            request = replace(
                request, images=process_images(model.vision, example["prompt"], files)
            )
        requests.append(request)
        targets.append(tokens[start:end])
    decode = partial(model.tokenizer.decode, skip_special_tokens=True)
    for request, target, text in zip(requests, targets, model.generate(requests), strict=True):
        expected = decode(target)
        if model.always_separates_reasoning:  # The output has no reasoning either.
            expected = model.parse(request, as_outputs(model.tokenizer, request, target)).text
        row = {"prompt": decode(request.prompt), "target": expected, "output": text}
        yield {name: value.strip() for name, value in row.items()}


def _targets(data: Any, class_names: Sequence[str]) -> list[Any]:
    """Return each sample's label or class name, or nothing if the labels are not scalars."""
    if isinstance(data, Tensor):
        return []
    found = data.get(LABELS) if isinstance(data, Mapping) else data[-1]
    if not isinstance(found, Tensor) or found[0].numel() != 1:
        return []
    values: list[Any] = found.flatten().tolist()
    if found.is_floating_point():
        return values
    # A test set without labels marks them with -1 or -100, which must not index the names.
    return [class_names[value] if 0 <= value < len(class_names) else value for value in values]
