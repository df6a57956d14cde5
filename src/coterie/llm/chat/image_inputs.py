"""Turns a rendered conversation and its images into a model's inputs, with its own processor."""

from __future__ import annotations

import functools
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.config.chat_options import Vision
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.base_model import locate
from coterie.data.pretrained.loading import load_config, load_processor
from coterie.data.samples.images import count_pixels, decode_image, on_white
from coterie.errors import JobError, quoted
from coterie.llm.chat.chat_template import (
    NO_VISION,
    ChatTemplate,
)
from coterie.llm.chat.escaped_text import BreakingTokenizer
from coterie.llm.chat.template_options import with_other_template

if TYPE_CHECKING:
    import torch
    from torch import Tensor

MAX_IMAGES, MAX_PIXELS = 64, 200_000_000  # in one conversation

_lock = threading.Lock()


@dataclass(frozen=True, eq=False)
class ImageInputs:
    """The tokens of a prompt in which each image takes its full room, and the other inputs."""

    tokens: tuple[int, ...]
    by_token: Mapping[str, Tensor]  # of the shape (1, tokens, ...), such as the type of each token
    by_image: Mapping[str, Any]

    def arguments(self, tokens_T: Tensor, dtype: torch.dtype) -> dict[str, Any]:
        """Return the model's arguments. `tokens_T` may continue the prompt with more text."""
        import torch

        def moved(value: Any) -> Any:
            if not isinstance(value, torch.Tensor):
                return value
            return value.to(tokens_T.device, dtype if value.is_floating_point() else None)

        # A prompt ends with text, so later tokens get the values of its last one.
        positions_T = torch.arange(len(tokens_T)).clamp(max=len(self.tokens) - 1)
        by_token = {name: values[:, positions_T] for name, values in self.by_token.items()}
        arguments = {**self.by_image, **by_token, "input_ids": tokens_T[None]}
        return {name: moved(value) for name, value in arguments.items()}


def vision_of(config: Any, vision: Vision) -> Vision | None:
    """Return `vision` if transformers knows how to give images to a model of this configuration."""
    import transformers

    has_own_code = "AutoModelForImageTextToText" in (getattr(config, "auto_map", None) or ())
    # The mapping takes time to import, and a model without parts has no encoder.
    known = transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING if config.sub_configs else ()
    return vision if has_own_code or type(config) in known else None


def job_vision(spec: LanguageModelSpec, root: str | Path) -> Vision | None:
    """Return the processor's source for a job, or None if the job's model reads only text."""
    if spec.model_version == 1 or spec.chat_options.has_former_prompts:
        return None
    vision = Vision(*locate(spec, root), spec.trust_remote_code)
    return vision_of(load_config(*vision), vision)


def image_template(template: ChatTemplate, vision: Vision) -> ChatTemplate:
    """Return the template for images, which some models store only with their processor."""
    if template.places_images() or not isinstance(source := _processor(vision).chat_template, str):
        return template
    return replace(template, tokenizer=with_other_template(template.tokenizer, source))


def process_images(vision: Vision | None, text: str, files: Sequence[bytes]) -> ImageInputs:
    """Apply a model's processor to a rendered prompt and the files of its images.

    Raises:
        JobError: If an image cannot be decoded, or the text has no place for each of them.
    """
    if vision is None:
        raise JobError(NO_VISION)
    with _lock:  # A server prepares requests in several threads, and images take much memory.
        return _process(_processor(vision), text, files)


@functools.lru_cache(maxsize=2)
def _processor(vision: Vision) -> Any:
    processor = load_processor(*vision)
    processor.tokenizer = BreakingTokenizer(processor.tokenizer)
    return processor


def _process(processor: Any, text: str, files: Sequence[bytes]) -> ImageInputs:
    _check_size(files)
    images = [on_white(decode_image(data)).convert("RGB") for data in files]
    try:
        # The template has already written the special tokens.
        found = processor(
            text=[text], images=[images], add_special_tokens=False, return_tensors="pt"
        )
    except (ValueError, TypeError, LookupError, RuntimeError, StopIteration) as error:
        raise JobError(
            f"The model's processor refuses the images ({quoted(error):.200}). Check their sizes."
        ) from None
    of_images = processor.image_processor.model_input_names
    shape = found["input_ids"].shape
    by_token = {
        name: value
        for name, value in found.items()
        if name not in of_images and getattr(value, "shape", ())[:2] == shape
    }
    by_image = {name: value for name, value in found.items() if name not in by_token}
    return ImageInputs(tuple(found["input_ids"][0].tolist()), by_token, by_image)


def _check_size(files: Sequence[bytes]) -> None:
    if len(files) > MAX_IMAGES:
        raise JobError(
            f"The conversation has {len(files):,} images, but the limit is {MAX_IMAGES}. Remove "
            "some of them."
        )
    if (num_pixels := sum(map(count_pixels, files))) > MAX_PIXELS:
        raise JobError(
            f"The images of the conversation have {num_pixels:,} pixels, but the limit is "
            f"{MAX_PIXELS:,}. Scale them down."
        )
