"""Generates the longest input that a model accepts, to measure a server's peak memory."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coterie.errors import JobError
from coterie.machine.dependencies.torch_modules import device_of
from coterie.serving.inputs.made_up_inputs import DTYPES, make_up_inputs, open_axes
from coterie.serving.inputs.preprocessing import arrange_inputs
from coterie.serving.loading.open import OpenedModel
from coterie.serving.models.hub_tasks import WINDOW_S, SpeechGenerator
from coterie.serving.models.huggingface import TextGenerator, max_tokens
from coterie.serving.models.torch_model import TorchModel, call_module, name_outputs

ASSUMED_SIZES = (512, 256, 128, 64, 32, 16)  # for a dimension whose limit is unknown
MAX_MEASURED_TOKENS = 1024  # Longer texts are slow to measure, so their memory is extrapolated.
MAX_VALUES = 1 << 20  # per sample, if its size is assumed
PHOTO_SIZE = 1024, 768
DECODING_BYTES = 512 << 20  # for one photo of 64 megapixels and its rotated copy
AUDIO_BYTES = 2 << 30  # for the samples of an hour, their copies and their spectrogram


@dataclass(frozen=True)
class LongestInput:
    """Runs a model on batches of its longest input."""

    predict: Callable[[int], Iterable[Tensor]]  # the outputs for a number of samples
    description: str
    scale: float = 1.0  # how many times longer the longest input is than the measured one
    decoding_bytes: int = 0


def longest_input(model: OpenedModel) -> LongestInput:
    """Return a model's longest input. If a limit had to be assumed, its description says so."""
    if isinstance(model, SpeechGenerator):

        def transcribe(num_files: int) -> list[Tensor]:  # Files run one at a time.
            rate_hz = model.hub_task.pipeline.feature_extractor.sampling_rate
            model.hub_task.pipeline(np.zeros(WINDOW_S * rate_hz, np.float32))
            return []

        return LongestInput(transcribe, "audio of an assumed hour", decoding_bytes=AUDIO_BYTES)
    if isinstance(model, TextGenerator):
        return _longest_prompt(model)
    for found in _candidates(model):
        with suppress(Exception):  # The input may be too long for the user's module.
            found.predict(1)
            return found
    usual = make_up_inputs(model.module, model.signature, 1)
    return _repeated(model, dict(usual), "inputs")


def _candidates(model: TorchModel) -> Iterator[LongestInput]:
    if model.inputs[0].content == "image":
        yield LongestInput(_predict_photos(model), "photos", decoding_bytes=DECODING_BYTES)
    if not open_axes(model.signature):
        return
    if limit := model.preprocessing.max_tokens:
        size = min(limit, MAX_MEASURED_TOKENS)
        found = _repeated(model, _sample(model, size), f"texts of {limit} tokens")
        yield replace(found, scale=limit / size)
    for size in ASSUMED_SIZES:
        sample = _sample(model, size)
        if sum(each.numel() for each in sample.values()) <= MAX_VALUES:
            yield _repeated(model, sample, f"inputs of the assumed size {size}")


def _sample(model: TorchModel, size: int) -> dict[str, Tensor]:
    return {
        each.name: torch.ones((), dtype=DTYPES[each.datatype]).expand(
            1, *(size if n == -1 else n for n in each.shape)
        )
        for each in model.signature.inputs
    }


def _repeated(model: TorchModel, sample: dict[str, Tensor], description: str) -> LongestInput:
    def predict(num_samples: int) -> Iterable[Tensor]:
        batch = {name: torch.cat([each] * num_samples) for name, each in sample.items()}
        return _outputs(model, arrange_inputs(batch))

    return LongestInput(predict, description)


def _predict_photos(model: TorchModel) -> Callable[[int], Iterable[Tensor]]:
    def predict(num_samples: int) -> Iterable[Tensor]:
        from PIL import Image

        Image.new("RGB", PHOTO_SIZE).save(file := io.BytesIO(), "JPEG")
        photos = np.array([file.getvalue()] * num_samples, dtype=object)
        return _outputs(model, model.preprocessing.prepare({model.inputs[0].name: photos}))

    return predict


def _outputs(model: TorchModel, data: Any) -> Iterable[Tensor]:
    with torch.inference_mode():
        return name_outputs(call_module(model.module, data, device_of(model.module))).values()


def _longest_prompt(model: TextGenerator) -> LongestInput:
    """Fill the model's context with a prompt, and generate one token."""
    limit = max_tokens(model.module, model.tokenizer)
    if not model.module.config.is_encoder_decoder:  # Its prompts are not truncated.
        limit = getattr(model.module.config, "max_position_embeddings", None) or limit
    length = limit or ASSUMED_SIZES[0]
    size = min(length, MAX_MEASURED_TOKENS)

    def predict(num_samples: int) -> Iterable[Tensor]:
        ids = torch.ones(num_samples, size - 1, dtype=torch.long, device=device_of(model.module))
        try:
            with torch.inference_mode():
                model.module.generate(
                    ids, attention_mask=ids, do_sample=False, max_new_tokens=1, pad_token_id=0
                )
        except (RuntimeError, ValueError, IndexError) as error:
            raise JobError(
                f"The model fails on a text of {size - 1} tokens, so its memory cannot be "
                "measured. Set it with --memory."
            ) from error
        return ()

    assumed = "" if limit else "an assumed "
    return LongestInput(predict, f"texts of {assumed}{length} tokens", length / size)
