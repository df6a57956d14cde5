"""The one table of what each architecture of transformers is for, and what Coterie does with it."""

from __future__ import annotations

from enum import StrEnum
from typing import Any, NamedTuple


class ModelKind(StrEnum):
    """The ways in which `coterie finetune` trains a model."""

    LANGUAGE = "a causal language model"
    ENCODER = "a text encoder"
    SEQ2SEQ = "an encoder-decoder"
    DETECTOR = "a detector"
    IMAGES = "an image classifier"


class Purpose(NamedTuple):
    """A task for which a model has been trained."""

    name: str
    mappings: str = ""  # the names of the lists of transformers that hold its classes
    is_predicted: bool = False  # whether `predict` and `serve` return the task's own results
    tuned_as: tuple[ModelKind, ...] = ()  # the kinds of fine-tuning that are meant for it


TRANSCRIPTION = Purpose("speech recognition", "CTC SPEECH_SEQ_2_SEQ", True)
TAGGING = Purpose("named entities or other tags of tokens", "TOKEN_CLASSIFICATION", True)
DETECTION = Purpose("object detection", "OBJECT_DETECTION", True, (ModelKind.DETECTOR,))
CLASSIFICATION = Purpose(
    "classification",
    "SEQUENCE_CLASSIFICATION IMAGE_CLASSIFICATION",
    True,
    (ModelKind.ENCODER, ModelKind.IMAGES),
)
LABELLING = Purpose("multi-label classification", is_predicted=True)
RANKING = Purpose("reranking or scoring", is_predicted=True)
REGRESSION = Purpose("regression", is_predicted=True, tuned_as=(ModelKind.ENCODER,))

# A class that several lists hold has the first of their purposes.
PURPOSES = (
    TRANSCRIPTION,
    TAGGING,
    DETECTION,
    CLASSIFICATION,
    Purpose(
        "text generation",
        "CAUSAL_LM SEQ_TO_SEQ_CAUSAL_LM IMAGE_TEXT_TO_TEXT",
        True,
        (ModelKind.LANGUAGE, ModelKind.SEQ2SEQ, ModelKind.ENCODER),  # XLM is also an encoder.
    ),
    Purpose("filling in masked words", "MASKED_LM", tuned_as=(ModelKind.ENCODER,)),
    Purpose(
        "question answering",
        "QUESTION_ANSWERING TABLE_QUESTION_ANSWERING VISUAL_QUESTION_ANSWERING "
        "DOCUMENT_QUESTION_ANSWERING",
    ),
    Purpose("multiple choice", "MULTIPLE_CHOICE"),
    Purpose(
        "image segmentation",
        "IMAGE_SEGMENTATION SEMANTIC_SEGMENTATION INSTANCE_SEGMENTATION UNIVERSAL_SEGMENTATION "
        "MASK_GENERATION",
    ),
    Purpose("depth estimation", "DEPTH_ESTIMATION"),
    Purpose("keypoint detection", "KEYPOINT_DETECTION KEYPOINT_MATCHING"),
    Purpose("zero-shot image classification", "ZERO_SHOT_IMAGE_CLASSIFICATION"),
    Purpose("zero-shot object detection", "ZERO_SHOT_OBJECT_DETECTION"),
    Purpose("video classification", "VIDEO_CLASSIFICATION"),
    Purpose("audio classification", "AUDIO_CLASSIFICATION AUDIO_FRAME_CLASSIFICATION"),
    Purpose("speaker verification", "AUDIO_XVECTOR"),
    Purpose("speech synthesis", "TEXT_TO_SPECTROGRAM TEXT_TO_WAVEFORM"),
)


def purpose_of(architecture: str, config: Any) -> Purpose | None:
    """Return what a class of transformers is for, or None for a backbone or an unknown class."""
    found = next((each for each in PURPOSES if architecture in _class_names(each)), None)
    if found is not CLASSIFICATION:
        return found
    problem = getattr(config, "problem_type", None)
    if problem == "multi_label_classification":
        return LABELLING
    if getattr(config, "num_labels", 0) == 1:
        return REGRESSION if problem == "regression" else RANKING
    return CLASSIFICATION


def classes_by_type(mapping: str) -> dict[str, str | tuple[str, ...]]:
    """Return the names of the classes in one list of transformers, by their `model_type`."""
    from transformers.models.auto import modeling_auto

    return getattr(modeling_auto, f"MODEL_FOR_{mapping}_MAPPING_NAMES", {})


def _class_names(purpose: Purpose) -> set[str]:
    names = set[str]()
    for mapping in purpose.mappings.split():
        for each in classes_by_type(mapping).values():
            names.update([each] if isinstance(each, str) else each)
    return names
