"""Turns files into a model's inputs, and predicts the first test samples of a run."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from coterie.config.fields import CallableRef
from coterie.config.language_model import LanguageModelSpec
from coterie.config.named_code import THIS_PROCESS
from coterie.data.files.sources import DataSource
from coterie.data.samples.split_record import SPLIT_FILE, SplitRecord, following
from coterie.errors import JobError
from coterie.llm.chat.image_inputs import process_images
from coterie.llm.generation.request import Request
from coterie.llm.generation.text import as_outputs
from coterie.llm.training_data.chat_examples import image_files
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER
from coterie.runs.folder.run_argument import Run, name_of_argument
from coterie.serving.inputs.input_forms import as_run_reads, read_files
from coterie.serving.inputs.preprocessing import read_tensors
from coterie.serving.inputs.raw_tables import federated_task
from coterie.serving.loading.open import OpenedModel, open_model, without_generation
from coterie.serving.loading.source import Source
from coterie.serving.models.language_model import LanguageModel
from coterie.serving.models.model import Arrays, ServedModel
from coterie.serving.models.torch_model import TorchModel, as_array
from coterie.serving.outputs.class_predictions import (
    Prediction,
    as_rows,
    class_columns,
)
from coterie.serving.rows import predict_in_batches
from coterie.tasks.building.kinds import from_spec
from coterie.tasks.datasets.data_signature import datasets_of, name_inputs
from coterie.tasks.datasets.samples import MapStyle, gather
from coterie.tasks.huggingface import LABELS
from coterie.tasks.multi_task.task import MultiTask
from coterie.tasks.post_training import PostTrainingData

BATCH_SIZE = 256
NUM_SHOWN = 10


def preprocess(run: Run, data: str | Path, *, runs: str | Path = DEFAULT_RUNS_FOLDER) -> Any:
    """Convert raw data to the input of `coterie.load(run)` and of the run's exports.

    Args:
        run: A run's result, name or folder, or `RUN/TASK`.
        data: A file or a folder of images, which is read as `coterie predict` reads it.
        runs: The folder in which runs are looked up by name.

    Returns:
        One batch on the CPU with all samples. Images are in the order of their paths.

    Raises:
        JobError: If the data does not fit the model, or the model generates text.
    """
    run = name_of_argument(run)
    if not isinstance(model := open_model(run, device="cpu", runs=runs), TorchModel):
        raise JobError(f"{model.name} generates text. Use its tokenizer, or `coterie.generate`.")
    found = DataSource.of(Path(data))
    spec = Source.find(run, runs).spec
    files = found.path if found.is_image_folder() else as_run_reads(found, spec)
    return model.preprocessing.prepare(read_files([files], model)[0])


def predict_all(
    model: ServedModel, inputs: Arrays, has_probabilities: bool = False
) -> Iterator[Prediction]:
    """Yield a prediction for each of a few samples."""
    logits: frozenset[str] = getattr(model, "logits", frozenset())
    for _, outputs in predict_in_batches(model, inputs, BATCH_SIZE):
        yield from as_rows(class_columns(outputs, model.class_names, logits, has_probabilities))


def predict_test_samples(
    model: OpenedModel, run: str, runs: Path, has_probabilities: bool = False
) -> Iterator[Prediction]:
    """Yield predictions for the first samples of a run's test data, with targets."""
    source = Source.find(run, runs)
    with following(SplitRecord.read(source.path / SPLIT_FILE) if source.is_run else None):
        predictions = [*_predict_test_samples(model, source, run, has_probabilities)]
    yield from predictions


def _predict_test_samples(
    model: OpenedModel, source: Source, run: str, has_probabilities: bool
) -> Iterator[Prediction]:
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
    if isinstance(task, MultiTask):
        task = next(iter(task.tasks.values()))
    dataset = next((each for each in datasets_of(task, "test") if isinstance(each, MapStyle)), None)
    if dataset is None:  # The task trains on a stream or in an environment.
        raise no_samples
    indices = range(min(NUM_SHOWN, len(dataset)))
    collate = getattr(task, "collate", None)
    data = gather(dataset, indices, collate) if collate else gather(dataset, indices)
    inputs = {name: as_array(tensor) for name, tensor in name_inputs(data).items()}
    prepared = replace(model, preprocessing=read_tensors(model.signature))
    targets = _targets(data, model.class_names)
    for place, prediction in enumerate(predict_all(prepared, inputs, has_probabilities)):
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
