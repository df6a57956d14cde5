"""Describes what Hugging Face models are for, and lets their library compute their results."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch

from coterie.config.installed import require_package
from coterie.config.use_spec import UseSpec
from coterie.data.pretrained import purposes
from coterie.data.pretrained.base_model import find_folder
from coterie.data.pretrained.loading import (
    load_feature_extractor,
    quiet_generation,
)
from coterie.data.pretrained.model_files import read_settings
from coterie.data.samples.arrays import TensorSpec, as_objects
from coterie.data.samples.audio import decode_audio
from coterie.data.samples.images import convert_image, decode_image
from coterie.errors import JobError
from coterie.machine.dependencies.torch_modules import base_model, device_of
from coterie.serving.inputs.preprocessing import Preprocessing, as_text
from coterie.serving.inputs.read_ahead import Decode, decoded
from coterie.serving.loading.load import say_once
from coterie.serving.loading.source import Source
from coterie.serving.models import huggingface
from coterie.serving.models.model import CUT_OFF, NOTICE, RERANKING, SPEECH, Arrays
from coterie.serving.models.sentence_embeddings import MODEL_FILE
from coterie.serving.models.torch_model import OUTPUT, as_array
from coterie.serving.models.transcript_details import Details, details_for
from coterie.tasks.datasets.data_signature import INPUT

Predict = Callable[[Arrays], Arrays]
NO_PAIR = "Only one text is read. A reranker needs a query as `text` and a document as `text_pair`."
MAX_TAGGED_CHARS = 4_000_000  # The pipeline tokenizes a text in one piece.
WINDOW_S = 30
NUM_PROMPT_TOKENS = 4  # with which Whisper begins each window


@dataclass(eq=False)
class HubTask:
    """Adds `fields` to a model's outputs. `place` is the folder or Hub ID of its processors."""

    name: ClassVar[str]
    fields: ClassVar[tuple[str, ...]]
    contents: ClassVar[tuple[str, ...]] = ("text",)
    reads_long_inputs = False

    module: Any
    place: str
    use: UseSpec

    def accepts(self, inputs: Arrays) -> bool:
        return True

    def predict(self, inputs: Arrays, plain: Predict) -> Arrays:
        """Return the outputs of `plain` together with the task's fields."""
        raise NotImplementedError


class Labelling(HubTask):
    name, fields = "multi-label classification", ("labels",)
    contents = "text", "image"

    @property
    def classes(self) -> list[str]:
        return self.use.classes or [name for _, name in sorted(self.module.config.id2label.items())]

    def predict(self, inputs: Arrays, plain: Predict) -> Arrays:
        def chosen(scores: list[float]) -> list[dict[str, Any]]:
            ranked = sorted(zip(self.classes, scores, strict=True), key=lambda pair: -pair[1])
            return [{"label": n, "score": s} for n, s in ranked if s > self.use.min_score]

        scores = torch.tensor((outputs := plain(inputs))[OUTPUT]).float().sigmoid().tolist()
        return {**outputs, "labels": as_objects(map(chosen, scores))}


class Ranking(HubTask):
    name, fields = RERANKING, ("score",)

    @cached_property
    def activation(self) -> Any:
        """The function that `CrossEncoder` applies to the logit."""
        config = self.module.config
        named = (
            read_settings(Path(self.place, MODEL_FILE)).get("activation_fn")
            or getattr(config, "sentence_transformers", {}).get("activation_fn")
            or getattr(config, "sbert_ce_default_activation_function", None)
            or ("Identity" if config.problem_type == "regression" else "Sigmoid")
        )
        package, _, name = named.rpartition(".")
        if package.partition(".")[0] in ("", "torch") and hasattr(torch.nn, name):
            return getattr(torch.nn, name)()
        say_once(f"The activation {named!r:.80} is not PyTorch's, so `score` uses a sigmoid.")
        return torch.nn.Sigmoid()

    def predict(self, inputs: Arrays, plain: Predict) -> Arrays:
        if INPUT in inputs and inputs[INPUT].ndim == 1:
            notice = NO_PAIR * (self.module.config.problem_type != "regression")
            return {**plain(inputs), NOTICE: np.full(len(inputs[INPUT]), notice, object)}
        logits = torch.tensor((outputs := plain(inputs))[OUTPUT][:, 0]).float()
        return {**outputs, "score": as_array(self.activation(logits))}


class PipelineTask(HubTask):
    """A task that passes one sample at a time to a pipeline of transformers."""

    reads_long_inputs = True

    def accepts(self, inputs: Arrays) -> bool:
        return INPUT in inputs and inputs[INPUT].ndim == 1

    def predict(self, inputs: Arrays, plain: Predict) -> Arrays:
        logits: dict[int, Any] = {}
        rows: list[Any] = []

        def keep(module: object, arguments: object, returned: Any) -> None:
            logits.setdefault(len(rows), as_array(returned["logits"]))

        with self.module.register_forward_hook(keep):  # It saves a second forward pass.
            for raw in inputs[INPUT]:
                rows.append(self.find(raw))
        is_even = len({each.shape for each in logits.values()}) == 1
        outputs = {OUTPUT: np.concatenate([*logits.values()])} if is_even else plain(inputs)
        return {self.fields[0]: as_objects(rows), **outputs}  # Hundreds of logits would hide them.

    def find(self, raw: Any) -> list[dict[str, Any]]:
        raise NotImplementedError

    def decoder(self) -> Decode | None:
        """Return the function that decodes each file before the pipeline, in any thread."""
        return None

    def _pipeline(self, kind: str, **parts: Any) -> Any:
        import transformers

        device = device_of(self.module)
        return getattr(transformers, f"{kind}Pipeline")(model=self.module, device=device, **parts)


class Tagging(PipelineTask):
    name, fields = "named entities", ("entities",)

    @cached_property
    def pipeline(self) -> Any:
        tokenizer = huggingface.load_tokenizer(self.place, ".")
        limit = huggingface.max_tokens(self.module, tokenizer)
        tokenizer.model_max_length = limit or tokenizer.model_max_length
        self.reads_long_inputs = tokenizer.is_fast
        stride = limit // 4 if limit and tokenizer.is_fast else None
        # Without a mark for the parts of a word, a sentence without spaces would be one word.
        model = tokenizer.is_fast and tokenizer.backend_tokenizer.model
        strategy = "first" if getattr(model, "continuing_subword_prefix", "") else "simple"
        options = {"aggregation_strategy": strategy, "stride": stride}
        return self._pipeline("TokenClassification", tokenizer=tokenizer, **options)

    def accepts(self, inputs: Arrays) -> bool:
        return True

    def predict(self, inputs: Arrays, plain: Predict) -> Arrays:
        if super().accepts(inputs):
            return super().predict(inputs, plain)
        notice = "A pair of texts gets logits for its first tokens, and no entities. Send one text."
        return {**(found := plain(inputs)), NOTICE: np.full(len(found[OUTPUT]), notice, object)}

    def find(self, raw: Any) -> list[dict[str, Any]]:
        if len(text := as_text(raw)) > MAX_TAGGED_CHARS:
            raise JobError(
                f"The text has {len(text):,} characters, but a tagger reads at most "
                f"{MAX_TAGGED_CHARS:,}. Divide it into several texts."
            )
        return [each | {"score": float(each["score"])} for each in self.pipeline(text)]


class Detection(PipelineTask):
    name, fields = "object detection", ("objects",)
    contents = ("image",)

    @cached_property
    def pipeline(self) -> Any:
        processor = huggingface.load_image_processor(self.place, ".")
        return self._pipeline("ObjectDetection", image_processor=processor)

    def decoder(self) -> Decode:
        return decode_image

    def find(self, raw: Any) -> list[dict[str, Any]]:
        image = convert_image(decoded(decode_image, raw), "RGB")
        return [*self.pipeline(image, threshold=self.use.min_score)]


class Transcription(PipelineTask):
    name, fields = SPEECH, ("text", "segments", "duration")
    contents = ("audio",)
    num_passes = 0  # It tells a server that a long file is progressing.

    @cached_property
    def pipeline(self) -> Any:
        require_package("av", "speech recognition")
        return self._pipeline(
            "AutomaticSpeechRecognition",
            tokenizer=huggingface.load_tokenizer(self.place, "."),
            feature_extractor=load_feature_extractor(self.place),
        )

    def language_options(self, language: str | None) -> dict[str, Any]:
        """Return the arguments of `generate` for a language. Most models have no choice."""
        config = getattr(self.module, "generation_config", None)
        if not language or not (known := getattr(config, "lang_to_id", None)):
            return {}
        if f"<|{language.lower()}|>" not in known:
            raise JobError(f"The model has no language {language!r:.40}. Give a code such as en.")
        return {"language": language.lower(), "task": "transcribe"}

    def predict(self, inputs: Arrays, plain: Predict) -> Arrays:
        languages = inputs.get("language", [""] * len(inputs[INPUT]))
        is_verbose = inputs.get("is_verbose", [False] * len(languages))
        rows = [*map(self._transcribe, inputs[INPUT], languages, is_verbose)]
        return {name: as_objects(row[name] for row in rows) for name in rows[0]}

    def decoder(self) -> Decode:
        return self._decode

    def _decode(self, raw: Any) -> Any:
        return decode_audio(raw, self.pipeline.feature_extractor.sampling_rate)

    def _count_pass(self, *_: object) -> None:
        self.num_passes += 1

    def _transcribe(self, raw: Any, language: str, is_verbose: bool) -> dict[str, Any]:
        pipeline, config = self.pipeline, self.module.config
        recording = decoded(self._decode, raw)
        samples = recording.samples
        rate_hz = pipeline.feature_extractor.sampling_rate
        is_long = (duration_s := len(samples) / rate_hz) > WINDOW_S
        options = self.language_options(language or self.use.language)
        if config.model_type == "whisper":  # It finds the start of each window by its timestamps.
            options["max_new_tokens"] = config.max_target_positions - NUM_PROMPT_TOKENS
            options["return_timestamps"] = is_long
        elif is_long:
            options["chunk_length_s"] = WINDOW_S
        details = details_for(pipeline) if is_verbose else Details(pipeline)
        with quiet_generation(), self.module.register_forward_hook(self._count_pass):
            found = details.transcribe(samples, options)
        spans = [(*each["timestamp"], each["text"].strip()) for each in found.get("chunks", ())]
        text = found["text"].strip()
        segments = [
            {"start": start or 0.0, "end": duration_s if end is None else end, "text": words}
            for start, end, words in spans or [(0.0, None, text)]
        ]
        limit = 0 if is_long else options.get("max_new_tokens", 0)
        is_cut = limit and len(pipeline.tokenizer(text, verbose=False).input_ids) >= limit
        notices = [*recording.warnings]
        if (language or self.use.language) and "language" not in options:
            notices.append("The model has no choice of language, so `language` has no effect.")
        if is_cut:
            notices.append(f"The transcript {CUT_OFF} {limit} tokens. Divide the audio.")
        row = {"text": text, "segments": segments, "duration": duration_s}
        if is_verbose:
            with self.module.register_forward_hook(self._count_pass):
                row |= details.describe(samples, segments, language or self.use.language)
            notices += details.warnings
        return {**row, NOTICE: " ".join(notices)}


@dataclass(frozen=True)
class SpeechGenerator(huggingface.TextGenerator):
    """A model for speech recognition, whose only tensor is its transcript."""

    hub_task: Any = None

    inputs = (TensorSpec(INPUT, "BYTES", (-1,), "audio"),)
    outputs = (TensorSpec("text", "BYTES", (-1,), "text"),)
    preprocessing = Preprocessing(inputs, dict)

    def predict(self, inputs: Arrays) -> dict[str, Any]:
        return {"text": self.hub_task.predict(inputs, dict)["text"]}


def find_task(module: Any, source: Source, use: UseSpec, content: str) -> HubTask | None:
    """Return a model's task, unless its `content` is not prepared as its library would do it."""
    kind = task_of(module)
    is_custom: object = use.raw or use.transform or use.shape or use.image_mode
    if kind in (Tagging, Detection):  # A pipeline has its own class names and preprocessing.
        is_custom = is_custom or use.classes
    if is_custom or (kind and content not in kind.contents):
        kind = None
    for key, kinds in {"threshold": (Labelling, Detection), "language": (Transcription,)}.items():
        if getattr(use, key) is not None and kind not in kinds:
            raise JobError(f"`{key}` has no effect on {source.name}. Remove it from `use`.")
    name = use.tokenizer or huggingface.tokenizer_name(module)
    return kind(module, str(find_folder(name, source.root) or name), use) if kind and name else None


def task_of(module: Any) -> type[HubTask] | None:
    """Return the task that adds fields to a model's outputs, if there is one."""
    match _purpose_of(module):
        case purposes.TRANSCRIPTION if base_model(module).main_input_name != huggingface.TOKENS:
            return Transcription
        case purposes.TAGGING:
            return Tagging
        case purposes.DETECTION:
            return Detection
        case purposes.LABELLING:
            return Labelling
        case purposes.RANKING | purposes.REGRESSION:
            return Ranking
    return None


def purpose_warning(module: Any, name: str) -> str:
    """Return a warning if a model was made for a task whose results Coterie does not compute."""
    if (purpose := _purpose_of(module)) is None or purpose.is_predicted:
        return ""
    return (
        f"{name} is a model for {purpose.name}, which Coterie does not support, so it returns only "
        "raw outputs. To get the task's results, use the model with transformers."
    )


def _purpose_of(module: Any) -> purposes.Purpose | None:
    if not type(base := base_model(module)).__module__.startswith("transformers."):
        return None
    return purposes.purpose_of(type(base).__name__, getattr(base, "config", None))
