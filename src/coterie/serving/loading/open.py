"""Opens a trained model with its preprocessing, ready for prediction."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from coterie.config.hub_specs import Seq2SeqSpec
from coterie.config.images_spec import ImagesSpec
from coterie.config.language_model import LanguageModelSpec
from coterie.config.table_spec import TableSpec
from coterie.config.task_specs import AnySpec, MultiSpec, SeparateTask, TaskSpec
from coterie.config.use_spec import UseSpec
from coterie.config.validation import validate
from coterie.data.samples.arrays import TensorSpec
from coterie.errors import JobError
from coterie.runs.checkpoints.stored_weights import BEST
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER
from coterie.runs.signature import InputTensor, Signature
from coterie.serving.choose_batching import generator_batching, model_batching
from coterie.serving.forecast_model import ForecastModel
from coterie.serving.inputs.choose_preprocessing import choose_preprocessing
from coterie.serving.inputs.float_inputs import convert_rejected_floats
from coterie.serving.inputs.made_up_inputs import find_outputs
from coterie.serving.loading.load import (
    ModelSource,
    TrainedModel,
    load_trained,
    say_once,
    with_served_actions,
)
from coterie.serving.loading.load_engine import find_tokenizer, find_vision, is_language_model
from coterie.serving.loading.source import Source
from coterie.serving.models import huggingface
from coterie.serving.models.hub_tasks import (
    Detection,
    SpeechGenerator,
    Transcription,
    find_task,
    purpose_warning,
    task_of,
)
from coterie.serving.models.language_model import LanguageModel
from coterie.serving.models.model import Batching
from coterie.serving.models.sentence_embeddings import MODULES_FILE, SentenceEncoder, with_pooling
from coterie.serving.models.torch_model import TorchModel
from coterie.serving.recommender import Recommender
from coterie.tasks.building.kinds import from_spec
from coterie.tasks.datasets.data_signature import INPUT, describe_data
from coterie.tasks.multi_task.network import MultiTaskNet

OpenedModel = TorchModel | huggingface.TextGenerator

CLASS_LOSSES = ("torch.nn.functional:cross_entropy", "torch.nn:CrossEntropyLoss")


def open_model(
    source: str | Path,
    step: str | int = BEST,
    *,
    model: ModelSource | None = None,
    device: str | None = None,
    use: Mapping[str, Any] | None = None,
    runs: str | Path = DEFAULT_RUNS_FOLDER,
    bits: int | None = None,
) -> OpenedModel:
    """Open a trained model so that it predicts from raw inputs.

    Args:
        source: The name or folder of a run, `RUN/TASK` for one of several separate tasks, a
            safetensors file, a folder written by Hugging Face's `save_pretrained`, or a Hub name.
        step: `"best"`, `"latest"`, or a step that has a checkpoint.
        model: How to build the model if the source does not record it. See `coterie.load`.
        device: The device to run on. The default is a GPU if there is one.
        use: Settings that override the `use` section of the job file.
        runs: The folder in which runs are looked up by name.
        bits: The precision of a language model's weights, which is 32, 16, 8 or 4.
    """
    trained = load_trained(Source.find(source, runs), step, device=device, model=model, bits=bits)
    return describe_language_model(trained, use or {}) or describe_model(trained, use)


def describe_language_model(
    trained: TrainedModel, use: Mapping[str, Any], adapter: str = ""
) -> LanguageModel | None:
    """Describe a model that generates text, or return None if it is used in another way."""
    found = trained.source
    module = trained.module
    use_spec = merged_use(found.spec, use)
    if not is_language_model(module) or not _generates_text(trained, use_spec):
        return None
    tokenizer = find_tokenizer(trained, use_spec.tokenizer, use_spec.template_options)
    is_generator = found.is_huggingface or isinstance(found.spec, LanguageModelSpec)
    has_template = bool(tokenizer.chat_template)
    model = LanguageModel(
        found.name,
        trained.version,
        module,
        tokenizer,
        max_tokens=use_spec.max_tokens,
        columns=tuple(use_spec.columns or ()),
        vision=find_vision(trained),
        adapter=adapter,
        separates_reasoning=use_spec.separate_reasoning,
        applies_template=has_template if use_spec.chat_template is None else use_spec.chat_template,
        as_torch_model=None if is_generator else lambda: _torch_model(trained, use_spec),
    )
    return replace(model, batching=generator_batching(model)) if model.needs_generate else model


def _generates_text(trained: TrainedModel, use: UseSpec) -> bool:
    """Check that a causal language model has a tokenizer, and was not given other inputs."""
    source = trained.source
    if use.raw or use.transform is not None:
        return False
    if source.is_huggingface:  # Some embedding models are built on a language model.
        return use.pooling is False or not (source.path / MODULES_FILE).is_file()
    if isinstance(source.spec, LanguageModelSpec) or use.tokenizer:
        return True
    names = {each.name for each in trained.signature.inputs}
    return huggingface.TOKENS in names and bool(huggingface.tokenizer_name(trained.module))


def describe_model(trained: TrainedModel, use: Mapping[str, Any] | None = None) -> OpenedModel:
    """Add the preprocessing, output descriptions and batching rules to a loaded module."""
    found = trained.source
    module = trained.module
    use_spec = merged_use(found.spec, use or {})
    if found.is_huggingface and use_spec.pooling is not False:
        module = with_pooling(module, found.path)
        trained = replace(trained, module=module)
    for key in ("template_options", "separate_reasoning"):
        if getattr(use_spec, key):
            raise JobError(f"{found.name} does not chat here. Remove `{key}` from `use`.")
    trained = with_served_actions(trained, use_spec)
    transcribes = task_of(module) is Transcription and not (use_spec.shape or use_spec.transform)
    if (
        found.has_own_processor
        and (transcribes or huggingface.can_generate(module))
        and not use_spec.raw
    ):
        return _generator(trained, use_spec)
    if use_spec.max_tokens is not None or use_spec.chat_template is not None:
        raise JobError(
            f"{found.name} does not generate text here, so `max_tokens` and `chat_template` have "
            "no effect. Remove them from `use`."
        )
    return _torch_model(trained, use_spec)


def _generator(trained: TrainedModel, use: UseSpec) -> huggingface.TextGenerator:
    found, module, columns = trained.source, trained.module, tuple(use.columns or ())
    if use.chat_template:
        raise JobError(f"{found.name} is not a causal language model. Remove `chat_template`.")
    if isinstance(task := find_task(module, found, use, "audio"), Transcription):
        if use.max_tokens:
            raise JobError(f"{found.name} transcribes whole files. Remove `max_tokens`.")
        task.language_options(use.language)
        given = found.name, trained.version, module, task.pipeline.tokenizer
        return SpeechGenerator(
            *given, Batching("audio files differ in length"), columns=columns, hub_task=task
        )
    if module.main_input_name != huggingface.TOKENS:
        raise JobError(
            f"{found.name} generates text from `{module.main_input_name}`, which is not supported. "
            "Use it in a script, and start that with `coterie run`."
        )
    place = str(found.path)
    if isinstance(found.spec, Seq2SeqSpec):
        place, columns = huggingface.tokenizer_name(module), columns or (found.spec.text,)
    tokenizer = huggingface.load_tokenizer(use.tokenizer or place, found.root)
    generator = huggingface.TextGenerator(found.name, trained.version, module, tokenizer)
    generator = replace(generator, max_tokens=use.max_tokens, columns=columns)
    return replace(generator, batching=generator_batching(generator))


def _torch_model(trained: TrainedModel, use_spec: UseSpec) -> TorchModel:
    found = trained.source
    module = trained.module
    signature = _find_signature(trained, use_spec)
    if not (use_spec.tokenizer or use_spec.transform or use_spec.shape or signature.content):
        trained.check_processor()
    convert_rejected_floats(module, signature, use_spec.transform is not None)
    reader = module.trunk if isinstance(module, MultiTaskNet) else module
    preprocessing = choose_preprocessing(found, reader, signature, use_spec)
    content = "" if signature.content else preprocessing.inputs[0].content
    task = find_task(module, found, use_spec, content)
    is_watched = found.is_huggingface and not task
    warning = purpose_warning(module, found.name) if is_watched and not use_spec.raw else ""
    say_once(warning)
    with module.register_forward_hook(_warn_of_omitted) if is_watched else nullcontext():
        outputs = find_outputs(module, signature)
    model = TorchModel(
        found.name,
        trained.version,
        module,
        signature,
        preprocessing,
        outputs,
        class_names=tuple(use_spec.classes or _class_names(trained, signature, outputs)),
        columns=tuple(
            use_spec.columns or [c.name for c in preprocessing.encoding] or signature.columns
        ),
        logits=_logits(trained, outputs),
        metrics=trained.metrics,
        hub_task=task,
        purpose_warning=warning,
    )
    if isinstance(found.spec, TableSpec) and found.spec.forecast:
        return ForecastModel.of(model, found.spec)
    if isinstance(found.spec, TableSpec) and use_spec.recommend:
        return Recommender.of(model, found.spec, found.root, use_spec)
    if isinstance(task, Detection):  # Testing its batches would take a minute on a CPU.
        return replace(model, batching=Batching("a detector reads one image at a time"))
    model = replace(model, batching=model_batching(model))
    if isinstance(module, SentenceEncoder) and use_spec.pooling is None:
        module = module.with_tokens()
        model = replace(model, module=module, outputs=find_outputs(module, signature), pooled=model)
        model = replace(model, batching=model_batching(model))
    return model


def _warn_of_omitted(module: nn.Module, arguments: object, returned: Any) -> None:
    if getattr(returned, "logits", None) is not None:
        names = [n for n, each in returned.items() if isinstance(each, Tensor) and n != "logits"]
        if omitted := ", ".join(name for name in names if "hidden_state" not in name):
            say_once(f"Only the logits are returned. To get {omitted}, use `coterie.load`.")


def without_generation(model: OpenedModel) -> OpenedModel:
    """Return the form of a run's language model that computes logits, or else the model itself."""
    if isinstance(model, LanguageModel) and model.as_torch_model is not None:
        return model.as_torch_model()
    return model


def newest_version(
    source: str | Path, step: str | int = BEST, *, runs: str | Path = DEFAULT_RUNS_FOLDER
) -> str:
    """Return the version that `open_model` would open. This is cheap enough to poll."""
    return _find_once(source, runs, Path.cwd()).newest_version(step)


@functools.lru_cache(maxsize=64)
def _find_once(source: str | Path, runs: str | Path, folder: Path) -> Source:
    """Find a source once per working directory, because reading a job file takes 10 ms."""
    return Source.find(source, runs)


def merged_use(spec: AnySpec | None, changes: Mapping[str, Any]) -> UseSpec:
    """Apply overrides to the job's `use` section, and validate the result."""
    kept = getattr(spec, "use", None) or UseSpec()
    if not changes:
        return kept
    recommends = "recommend" in changes
    if recommends and not (isinstance(spec, TableSpec) and spec.forecast is None):
        raise JobError("`recommend` needs a run on a table of ratings. Remove it from --use.")
    allowed = {"classes", "recommend", "top", *["columns"] * recommends}
    if isinstance(spec, TableSpec) and (others := changes.keys() - allowed):
        raise JobError(
            f"This model reads the columns that its job declares, so `{min(others)}` cannot be "
            "changed. Remove it from --use."
        )
    data = {**kept.model_dump(by_alias=True), **changes}
    return validate(UseSpec, data, "use", "use", "correct it")


def _find_signature(trained: TrainedModel, use: UseSpec) -> Signature:
    """Take the signature from `use`, the run or the job's data, or else guess it."""
    source = trained.source
    if use.shape is not None and trained.policy_task is None:
        return guess_signature(trained.module, use.shape)
    if huggingface.TOKENS in {each.name for each in trained.signature.inputs}:
        return huggingface.with_any_length(trained.signature)
    if trained.signature.inputs:
        return trained.signature
    if source.has_own_processor:
        return huggingface.describe_inputs(trained.module)
    if source.spec is not None:
        found = describe_data(from_spec(source.name, source.spec, source.root))
        if found.inputs:
            return found
    return guess_signature(trained.module)


def _class_names(
    trained: TrainedModel, signature: Signature, outputs: tuple[TensorSpec, ...]
) -> Sequence[str]:
    spec = trained.source.spec
    heads = {each.name for each in outputs if each.shape[1:] == (len(signature.classes),)}
    if isinstance(spec, MultiSpec) and len(heads & _logits(trained, outputs)) > 1:
        say_once(
            "Classes are given as numbers, because the run knows their names for only one task. "
            "If the tasks have the same classes, name them with --use 'classes=[NAME, ...]'."
        )
        return ()
    of_task = getattr(spec, "classes", None)
    return of_task or signature.classes or huggingface.class_names(trained.module)


def _logits(trained: TrainedModel, outputs: tuple[TensorSpec, ...]) -> frozenset[str]:
    """Return the outputs that are class logits, judging by the loss or the model's class."""
    by_row = [spec for spec in outputs if spec.batch_axis == 0]
    classes = {spec.name for spec in by_row if len(spec.shape) == 2 and spec.shape[1] > 1}
    match trained.source.spec:
        case MultiSpec() as spec:
            with_class_loss = {
                name
                for name, task in spec.tasks.items()
                if isinstance(task, TaskSpec) and task.loss.call in CLASS_LOSSES
            }
            return frozenset(classes & with_class_loss)
        case ImagesSpec() | TableSpec():
            return frozenset(classes)
        case TaskSpec() | SeparateTask() as spec if spec.loss.call in CLASS_LOSSES:
            return frozenset(classes)
    return frozenset(classes if huggingface.is_classifier(trained.module) else ())


def guess_signature(module: nn.Module, shape: Sequence[int] | None = None) -> Signature:
    """Assume one input, of the given shape or else the shape that the first layer reads.

    >>> guess_signature(nn.Sequential(nn.Flatten(), nn.Linear(784, 10))).inputs[0].shape
    (784,)
    >>> guess_signature(nn.Conv2d(3, 8, 3)).inputs[0].shape
    (3, -1, -1)
    """
    first = next((part for part in module.modules() if _input_shape(part) is not None), None)
    datatype = "INT64" if isinstance(first, nn.Embedding) else "FP32"
    found = tuple(shape) if shape is not None else first and _input_shape(first)
    if not found:
        raise JobError(
            f"The input shape of {type(module).__name__} cannot be inferred from its layers. Give "
            "the shape of one input, as --use shape=[3,32,32]."
        )
    return Signature(inputs=(InputTensor(name=INPUT, datatype=datatype, shape=found),))


def _input_shape(part: nn.Module) -> tuple[int, ...] | None:
    match part:
        case nn.Linear():
            return (part.in_features,)
        case nn.Conv1d() | nn.Conv2d() | nn.Conv3d():
            return (part.in_channels, *(-1 for _ in part.kernel_size))
        case nn.RNNBase():
            return (-1, part.input_size)
        case nn.Embedding():
            return (-1,)
    return None
