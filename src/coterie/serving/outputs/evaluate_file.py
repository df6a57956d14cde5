"""Evaluates a trained model on a labelled table, a folder of images or a file of conversations.

Legend of shape suffixes: S samples, K outputs of a sample.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from coterie.config.chat_options import ChatOptions
from coterie.config.forecast_spec import METHODS
from coterie.config.hub_specs import DetectionSpec
from coterie.config.images_spec import ImagesSpec
from coterie.config.installed import require_package
from coterie.config.language_model import LanguageModelSpec
from coterie.config.table_spec import TableSpec
from coterie.config.task_specs import TEST_LOSS, MultiSpec
from coterie.config.use_spec import UseSpec
from coterie.data.features.column_cells import is_blank, lacks_label
from coterie.data.files.sources import DataSource, files_of
from coterie.data.metrics import rmse
from coterie.data.pretrained.chat_settings import listed_ids
from coterie.data.samples.arrays import as_objects
from coterie.data.samples.datasets import class_number
from coterie.data.samples.image_folder import LabelledImage, class_numbers
from coterie.data.samples.image_sets import list_known
from coterie.data.samples.images import refuse_unread_images
from coterie.data.samples.sample_files import reading, warn
from coterie.data.samples.split_record import SPLIT_FILE, SplitRecord, contains
from coterie.data.series.samples import ANCHOR, FIRST_METHOD, LABEL
from coterie.data.tables.csv_table import CsvTable, note_skipped
from coterie.errors import JobError
from coterie.llm.training.loss import mean_loss
from coterie.llm.training.packing import count_labels
from coterie.llm.training.step_memory import MAX_EXAMPLE_TOKENS
from coterie.llm.training_data.chat_examples import image_files, tokenize_file
from coterie.machine.compute.precision import FLOAT16_REMEDY
from coterie.machine.dependencies.torch_modules import device_of
from coterie.serving.batch.messages import ENCODED, EXAMPLE
from coterie.serving.forecast_model import ForecastModel
from coterie.serving.inputs.extra_column import read_with_column
from coterie.serving.inputs.preprocessing import require_preprocessing
from coterie.serving.loading.load import TrainedModel
from coterie.serving.loading.load_engine import find_tokenizer, find_vision, is_language_model
from coterie.serving.loading.open import describe_model, merged_use
from coterie.serving.models.huggingface import max_tokens
from coterie.serving.models.model import RERANKING, Arrays
from coterie.serving.models.torch_model import TorchModel
from coterie.serving.outputs.scores import Scores, classification_scores, regression_scores
from coterie.serving.outputs.task_scores import TaskEvaluation
from coterie.tasks.building.table_task import read_evaluated, reading_history

DEFAULT_LABEL = "label"
REGRESSION_LOSSES = (
    *("mse_loss", "l1_loss", "smooth_l1_loss", "huber_loss"),
    *("MSELoss", "L1Loss", "SmoothL1Loss", "HuberLoss"),
)
BINARY_LOSSES = ("binary_cross_entropy_with_logits", "BCEWithLogitsLoss")

# Takes a model, its inputs and the place of each sample, and returns a row of outputs for each.
# A fourth argument names the output to return.
Predict = Callable[..., NDArray[Any]]


def evaluate_file(
    trained: TrainedModel,
    path: Path | DataSource,
    label: str,
    use: Mapping[str, Any],
    predict: Predict,
    has_agents: bool,
) -> Scores:
    """Score a model on labelled data. `label` names a table's column, or is "" for the default.

    Raises:
        JobError: If the data does not fit the model, or its outputs are neither classes nor one
            number.
    """
    for file in files_of(path):
        with reading(file):
            file.path.stat()
    # A forecast is scored only on dates after its training.
    if not (trained.source.is_forecast or _trained_rows(trained)):
        warn_if_trained_on(trained, path)
    if is_language_model(trained.module):
        if label or use.keys() - {"tokenizer", "template_options"}:
            raise JobError(
                "A language model is evaluated on the conversations or texts of a file. Remove "
                "--label, and any --use key other than `tokenizer` and `template_options`."
            )
        merged = merged_use(trained.source.spec, use)
        return _evaluate_conversations(trained, path, merged, predict if has_agents else None)
    if "recommend" in use:
        raise JobError("`evaluate` scores ratings, not top items. Remove `recommend` from --use.")
    require_package("sklearn", "evaluation on a file", "tables")
    model = describe_model(trained, use)
    require_preprocessing(model)
    if not isinstance(model, TorchModel) or (
        model.hub_task and not _has_plain_scores(trained, model)
    ):
        label = label or getattr(trained.source.spec, "label", DEFAULT_LABEL)
        return TaskEvaluation(
            model, DataSource.of(path), label, predict, trained.source.spec
        ).scores()
    if isinstance(model, ForecastModel):
        if has_agents:
            raise JobError("A forecast is evaluated in one process. Run the command directly.")
        return _evaluate_forecast(model, path, label)
    head = ""
    if isinstance(trained.source.spec, MultiSpec) and len(model.outputs) > 1:
        head = label
        model, predict = _one_head(model, head, predict, merged_use(trained.source.spec, use))
    if len(model.outputs) != 1:
        raise _not_comparable(model.name)
    if isinstance(spec := trained.source.spec, TableSpec):
        spec = spec.model_copy(update={"label": label or spec.label})
        return _evaluate_table(trained, model, spec, path, predict)
    loss = _loss_name(trained, head)
    classes = _classes_of(model, loss)
    if DataSource.of(path).is_image_folder():
        folder = DataSource.of(path).path
        own = spec if isinstance(spec, ImagesSpec) else None
        images = _list_images(model, folder, classes, own, "" if head else label)
        labels_S = np.array(class_numbers(images, classes, folder))
        inputs = {model.inputs[0].name: as_objects(image.path for image in images)}
        outputs_SK = predict(model, inputs, [str(image.path) for image in images])
    else:
        federation = getattr(trained.source.job, "federation", None)
        label = label or (federation.label if federation else DEFAULT_LABEL)
        outputs_SK, labels_S = _predict_rows(model, path, label, classes, predict)
    if is_binary := classes and outputs_SK.shape[1] == 1:  # the logit of the second class
        outputs_SK = np.hstack([np.zeros_like(outputs_SK), outputs_SK])
    return _score(outputs_SK, labels_S, classes, bool(is_binary or model.logits))


def _one_head(
    model: TorchModel, head: str, predict: Predict, use: UseSpec
) -> tuple[TorchModel, Predict]:
    """Reduce a multi-task model and its predictions to the output of one task."""
    outputs = {each.name: each for each in model.outputs}
    if head not in outputs:
        raise JobError(
            f"{model.name} has the tasks {', '.join(outputs)}. Choose one with --label. In a "
            "table, its labels must be in the column of that name."
        )

    def predict_head(_: Any, inputs: Arrays, places: Sequence[str]) -> NDArray[Any]:
        return predict(model, inputs, places, head).astype(np.float64).reshape(len(places), -1)

    # A run knows the class names of only its first task.
    names = model.class_names if use.classes or head == model.outputs[0].name else ()
    logits = model.logits & {head}
    return replace(model, outputs=(outputs[head],), class_names=names, logits=logits), predict_head


def _has_plain_scores(trained: TrainedModel, model: TorchModel) -> bool:
    """Check whether a model with one output is a regression or a classifier, and does not rank."""
    return model.hub_task.name == RERANKING and bool(_loss_name(trained))


def warn_if_trained_on(trained: TrainedModel, path: Path | DataSource) -> None:
    """Warn if a file is among those of the model's run."""
    train = getattr(trained.source.spec, "train", None)
    if isinstance(spec := trained.source.spec, DetectionSpec):
        train = str(Path(spec.train, spec.annotations))
    own = DataSource.of(train if isinstance(train, str | list) else [], trained.source.root)
    if DataSource.of(path).overlaps(own):
        model = f"The model {trained.source.name}"
        warn(path, [f"{model} was trained on this data, so it will score worse on new data."])


def _evaluate_conversations(
    trained: TrainedModel, path: Path | DataSource, use: UseSpec, predict: Predict | None
) -> Scores:
    """Compute the loss on the tokens that training would learn from."""
    tokenizer = find_tokenizer(trained, use.tokenizer, use.template_options)
    spec = trained.source.spec
    module = cast(Any, trained.module)
    limits = [max_tokens(trained.module, tokenizer), MAX_EXAMPLE_TOKENS]
    limits.append(spec.max_length if isinstance(spec, LanguageModelSpec) else None)
    options = getattr(spec, "chat_options", ChatOptions(data_version=1, truncates=False))
    if not options.has_former_prompts:
        options = replace(options, vision=find_vision(trained))
    stop_ids = listed_ids(module.generation_config.eos_token_id)
    examples, notes = tokenize_file(path, tokenizer, min(filter(None, limits)), options, stop_ids)
    warn(path, [note.removeprefix(f"{path}: ") for note in notes])
    if predict:
        if any(map(image_files, examples)):
            raise JobError(
                "Chats with images are evaluated in one process. Run the command directly."
            )
        rows = as_objects({key: each[key] for key in ("input_ids", "labels")} for each in examples)
        losses_S = predict(None, {EXAMPLE: rows}, _places(path, len(rows)))[:, 0]
        loss = float(np.average(losses_S, weights=[count_labels([each]) for each in examples]))
    else:
        if device_of(module).type == "cpu":  # Half precision is slow on most CPUs.
            module.float()
        loss = mean_loss(module, examples, vision=options.vision)
    if not math.isfinite(loss):
        raise JobError(
            f"The model's loss on {path} is {loss}. Choose other weights with --step. "
            f"{FLOAT16_REMEDY}"
        )
    metrics = {TEST_LOSS: loss, "perplexity": math.exp(min(loss, 700))}
    return Scores(metrics, {"samples": len(examples), "tokens": count_labels(examples)})


def _trained_rows(trained: TrainedModel) -> SplitRecord | None:
    """Return the record of a table's run, unless equal rows may be separate observations."""
    spec = trained.source.spec
    if not isinstance(spec, TableSpec) or spec.split == "random":
        return None
    return SplitRecord.read(trained.source.path / SPLIT_FILE)


def _evaluate_table(
    trained: TrainedModel,
    model: TorchModel,
    spec: TableSpec,
    path: Path | DataSource,
    predict: Predict,
) -> Scores:
    """Score the run of a table task, on rows that are read as its own test data is."""
    if spec.label in spec.column_names:
        raise JobError(f"{spec.label} is an input of the model. Name another column with --label.")
    remedy = "Correct it, or remove its row."
    rows, hashes_S = read_evaluated(path, spec, trained.source.root, remedy)
    if (record := _trained_rows(trained)) and (num := contains(record.trained, hashes_S).sum()):
        text = (
            f"The model {trained.source.name} was trained on this data, in {num:,} of its "
            f"{len(hashes_S):,} rows, so it will score worse on new data."
        )
        warn(path, [text])
    inputs, labels_S = rows.tensors
    outputs_SK = predict(model, {ENCODED: inputs.numpy()}, _places(path, len(inputs)))
    classes = _classes_of(model, loss="") if spec.classes else ()
    return _score(outputs_SK, labels_S.flatten().numpy(), classes, True)


def _evaluate_forecast(model: ForecastModel, path: Path | DataSource, label: str) -> Scores:
    """Score whole forecasts from the start of the run's test period on."""
    if label not in ("", model.spec.label):
        raise JobError(f"This model forecasts the column {model.spec.label}. Remove --label.")
    with reading_history(path, model.spec) as history:
        inputs, targets = history.samples("test")
    labels_S = targets[:, LABEL]
    anchors_S = inputs[:, ANCHOR] if history.forecast.weights else 0
    scores = regression_scores(model.compute(inputs) - anchors_S, labels_S)
    metrics = {name: scores.metrics[name] for name in ("rmse", "mae")}
    for column, name in enumerate(METHODS, FIRST_METHOD):
        metrics[f"{name}_rmse"] = rmse(targets[:, column], labels_S)
    return replace(scores, metrics=metrics)


def _loss_name(trained: TrainedModel, head: str = "") -> str:
    """Return the name of the torch loss that the model was trained with, or "" if unknown."""
    if getattr(getattr(trained.module, "config", None), "problem_type", None) == "regression":
        return REGRESSION_LOSSES[0]
    spec = getattr(trained.source.spec, "tasks", {}).get(head, trained.source.spec)
    module, _, name = getattr(getattr(spec, "loss", None), "call", "").partition(":")
    return name if module.startswith("torch.nn") else ""


def _classes_of(model: TorchModel, loss: str) -> Sequence[str]:
    """Return the names of a classifier's classes, or none for a regression model.

    One output may be a number, a logit or a probability, so only the loss tells how to score it.
    """
    [output] = model.outputs
    num_outputs = math.prod(output.shape[1:]) if len(output.shape) <= 2 else 0
    if num_outputs == 1 and loss in REGRESSION_LOSSES:
        return ()
    num_classes = 2 if num_outputs == 1 and loss in BINARY_LOSSES else num_outputs
    if num_classes > 1 and len(model.class_names) == num_classes:
        return model.class_names
    if num_classes > 1 and (model.logits or num_outputs == 1):
        return [str(number) for number in range(num_classes)]
    raise _not_comparable(model.name)


def _not_comparable(name: str) -> JobError:
    return JobError(
        f"It is not known how the outputs of {name} compare with a label. If it has one output "
        "for each class, name them with --use 'classes=[NAME, ...]'. Otherwise, write its outputs "
        "with `coterie predict`, and score them yourself."
    )


def _list_images(
    model: TorchModel, folder: Path, classes: Sequence[str], spec: ImagesSpec | None, label: str
) -> list[LabelledImage]:
    if model.inputs[0].content != "image" or not classes:
        raise JobError(
            f"{folder} is a folder, but {model.name} does not classify images. Name a labelled "
            "table instead."
        )
    refuse_unread_images(folder)
    images, notes = list_known(folder, classes, spec, label)
    warn(folder, notes)
    return images


def _predict_rows(
    model: TorchModel, path: Path | DataSource, label: str, classes: Sequence[str], predict: Predict
) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the outputs and the labels of the rows that have a label."""
    if model.inputs[0].content == "image":
        raise JobError(
            f"{model.name} reads images, and {path} is not a folder. Name a folder with a "
            "subfolder of images for each class."
        )
    inputs, cells = read_with_column(path, model, label)
    is_missing = lacks_label if classes else is_blank
    labelled = {n: c for n, c in enumerate(cells, start=1) if c in classes or not is_missing(c)}
    skipped = [f"sample {n}" for n in range(1, len(cells) + 1) if n not in labelled]
    warn(path, note_skipped(label, skipped))
    with reading(path):
        labels_S = _parse_labels(labelled, label, classes)
    return predict(model, inputs, _places(path, len(cells)))[[n - 1 for n in labelled]], labels_S


def _parse_labels(cells: Mapping[int, str], label: str, classes: Sequence[str]) -> NDArray[Any]:
    """Convert cells, given by the numbers of their samples, to class indices or to numbers."""
    if not cells:
        raise JobError(f"The column {label} has no values. Name the labels' column with --label.")
    if not classes:
        rows = tuple((cell,) for cell in cells.values())
        return CsvTable((label,), rows, tuple(cells), row_word="sample").numbers()[:, 0]
    indices: dict[str, int] = {}
    for number, cell in cells.items():
        if cell not in indices:
            indices[cell] = class_number(cell, classes, f"sample {number}")
    return np.array([indices[cell] for cell in cells.values()])


def _places(path: Path | DataSource, num_samples: int) -> list[str]:
    name = str(path)
    return [f"{name}, sample {number + 1}" for number in range(num_samples)]


def _score(
    outputs_SK: NDArray[Any], labels_S: NDArray[Any], classes: Sequence[str], are_logits: bool
) -> Scores:
    if num_invalid := int((~np.isfinite(outputs_SK.max(axis=1))).sum()):
        raise JobError(
            f"The model's outputs are not finite for {num_invalid} of {len(outputs_SK)} samples. "
            "Check those inputs with `coterie predict`, or choose other weights with --step."
        )
    if classes:
        return classification_scores(outputs_SK, labels_S, classes, are_logits)
    return regression_scores(outputs_SK[:, 0], labels_S)
