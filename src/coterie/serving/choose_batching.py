"""Determines whether the rows of a batch are independent, so that requests can share batches.

The model predicts synthetic rows together, alone, and beside very different rows. A NaN in another
row exposes any arithmetic on that row, however small its effect. Large values expose branches such
as `if x.max() > 1`, and a longer text or a larger image exposes padding.
"""

from __future__ import annotations

import io
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from coterie.data.pretrained.loading import quiet_generation
from coterie.data.samples.arrays import TensorSpec
from coterie.errors import quoted
from coterie.machine.dependencies.torch_modules import device_of
from coterie.serving.inputs.preprocessing import read_tensors
from coterie.serving.models.huggingface import TextGenerator
from coterie.serving.models.model import Arrays, Batching, ServedModel
from coterie.serving.models.torch_model import TorchModel, as_array

NUM_ROWS = 4
KEPT, REPLACED = [1, 2], [0, 3]  # rows of the batch
OPEN_SIZES = (8, 11, 32, 64, 224, 299)  # sizes to try for dynamic axes
LARGE_FLOAT = 1e4
LARGE_INTEGER = 100
WORDS = ("good", "day", "not", "bad", "film")
IMAGE_PIXELS = 64  # width and height

COUPLED = "the output {} of one sample depends on the other samples in its batch"
PADDED = "the output {} changes when a sample is padded to the size of another"
UNSTEADY = "the output {} differs between identical calls, so the model is random or keeps state"
HALF_TOLERANCES = {torch.bfloat16: 5e-2, torch.float16: 1e-2}
GPU_TOLERANCE = 2e-3  # convolutions use TF32 there
# Generation settings that treat padding as part of the prompt, with their neutral values.
PROMPT_SETTINGS = {
    "repetition_penalty": 1.0,
    "encoder_repetition_penalty": 1.0,
    "no_repeat_ngram_size": 0,
    "encoder_no_repeat_ngram_size": 0,
    "min_length": 0,
}


@dataclass(frozen=True)
class Trial:
    """Settings for the test of row independence. The defaults suit float32 on a CPU."""

    tolerance: float = 1e-4  # for rounding, relative to the largest value of an output
    tries_large_integers: bool = True  # on a GPU, an index out of range ends the process


def establish_batching(model: ServedModel, trial: Trial | None = None) -> Batching:
    """Test whether a model's requests can share a batch, and give the reason if not."""
    trial = trial or Trial()
    failure: Exception | None = None
    has_open_axes = any(-1 in spec.shape[1:] for spec in model.inputs)
    with np.errstate(all="ignore"):  # its warnings would be about synthetic values
        for size in OPEN_SIZES if has_open_axes else OPEN_SIZES[:1]:
            try:
                rows = {spec.name: _ordinary_rows(spec, size) for spec in model.inputs}
                start_s = time.perf_counter()
                together = _predict(model, rows)
            except Exception as error:  # The user's model or transform may raise anything.
                failure = failure or error
                continue
            call_s = time.perf_counter() - start_s
            return replace(_judge(model, rows, together, trial), call_s=call_s)
    assert failure is not None
    reason = f"it fails on a batch of synthetic samples ({quoted(failure):.120})"
    return Batching(reason, was_tried=False)


def _judge(model: ServedModel, rows: Arrays, together: Arrays, trial: Trial) -> Batching:
    specs = [spec for spec in model.outputs if spec.batch_axis is not None]

    def changed(found: Arrays, found_rows: Sequence[int], rows: Sequence[int]) -> str:
        """Return the first output whose rows differ from those of the full batch."""
        for spec in specs:
            expected = _take(together, spec, rows)
            if not _is_close(_take(found, spec, found_rows), expected, trial.tolerance):
                return repr(spec.name)
        return ""

    try:
        if name := changed(_predict(model, rows), range(NUM_ROWS), range(NUM_ROWS)):
            return Batching(UNSTEADY.format(name), is_unsteady=True)
        alone = [_predict(model, {n: a[[row]] for n, a in rows.items()}) for row in REPLACED]
    except Exception as error:
        return Batching(f"it fails on a single sample ({quoted(error):.120})", is_coupled=True)
    # Rows of the same words may still have different numbers of tokens, and so be padded.
    has_text = any(spec.datatype == "BYTES" and spec.content != "image" for spec in model.inputs)
    for row, found in zip(REPLACED, alone, strict=True):
        if name := changed(found, [0], [row]):
            return Batching((PADDED if has_text else COUPLED).format(name), not has_text)
    for mixed, is_padded in _beside_other_rows(model.inputs, rows, trial):
        try:
            found = _predict(model, mixed)
        except Exception:  # the requests of a batch that fails are run again alone
            continue
        if name := changed(found, KEPT, KEPT):
            return Batching((PADDED if is_padded else COUPLED).format(name), not is_padded)
    for spec in model.outputs:
        if spec.batch_axis is None:
            return Batching(f"the output {spec.name!r} has no batch axis")
        if (found_rows := together[spec.name]).dtype.kind == "f" and np.isnan(found_rows).all():
            return Batching(f"the output {spec.name!r} is NaN for synthetic samples")
    return Batching()


def _predict(model: ServedModel, inputs: Arrays) -> Arrays:
    """Predict with copies of the inputs and outputs, because the model may work in place."""
    outputs = model.predict({name: array.copy() for name, array in inputs.items()})
    return {name: array.copy() for name, array in outputs.items()}


def _take(outputs: Arrays, spec: TensorSpec, rows: Sequence[int]) -> NDArray[Any] | None:
    with suppress(KeyError, IndexError):
        return np.take(outputs[spec.name], list(rows), spec.batch_axis)
    return None


def _is_close(found: NDArray[Any] | None, expected: NDArray[Any] | None, tolerance: float) -> bool:
    if found is None or expected is None:
        return found is expected
    if found.shape != expected.shape or expected.dtype.kind != "f":
        return np.array_equal(found, expected)
    largest = float(np.abs(expected[np.isfinite(expected)]).max(initial=0))
    return np.allclose(found, expected, rtol=0, atol=tolerance * largest, equal_nan=True)


def _ordinary_rows(spec: TensorSpec, size: int) -> NDArray[Any]:
    """Return distinct rows of one size, with values that almost any model accepts."""
    shape = NUM_ROWS, *(size if n == -1 else n for n in spec.shape[1:])
    generator = np.random.default_rng(0)
    if spec.content == "image":
        return _repeated([_image(IMAGE_PIXELS, IMAGE_PIXELS, n) for n in range(NUM_ROWS)], shape)
    if spec.datatype == "BYTES":
        return _repeated([f"a {WORDS[n]} {WORDS[n + 1]}" for n in range(NUM_ROWS)], shape)
    if spec.dtype.kind == "f":
        return generator.random(shape).astype(spec.dtype)
    # Each row ends in zeros, as tokens and their masks do when they are padded.
    places = np.arange(np.prod(shape[1:], dtype=int)).reshape(shape[1:])
    lengths = [max(1, places.size * quarters // 4) for quarters in (1, 2, 2, 3)]
    return np.stack([places < length for length in lengths]).astype(spec.dtype)


def _beside_other_rows(
    specs: Sequence[TensorSpec], rows: Arrays, trial: Trial
) -> Iterator[tuple[Arrays, bool]]:
    """Yield batches with unusual rows in one input, and whether they need padding."""
    for spec in specs:
        ordinary = rows[spec.name][REPLACED]
        for others, is_padded in _unusual_rows(spec, ordinary, trial):
            mixed = rows[spec.name].copy()
            mixed[REPLACED] = others
            yield {**rows, spec.name: mixed}, is_padded


def _unusual_rows(
    spec: TensorSpec, ordinary: NDArray[Any], trial: Trial
) -> Iterator[tuple[Any, bool]]:
    if spec.content == "image":
        blank = [_image(IMAGE_PIXELS, IMAGE_PIXELS, color=color) for color in (0, 255)]
        yield _repeated(blank, ordinary.shape), False
        larger = [_image(3 * IMAGE_PIXELS, IMAGE_PIXELS), _image(IMAGE_PIXELS, 2 * IMAGE_PIXELS)]
        yield _repeated(larger, ordinary.shape), True
    elif spec.datatype == "BYTES":
        yield from ((" ".join(WORDS * repeats), True) for repeats in (1, 8))
    elif spec.dtype.kind == "f":
        yield from ((ordinary * factor, False) for factor in (LARGE_FLOAT, -LARGE_FLOAT, np.nan))
    else:
        large = [LARGE_INTEGER] if trial.tries_large_integers else []
        yield from ((value, False) for value in (0, 1, *large))


def _repeated(values: Sequence[Any], shape: Sequence[int]) -> NDArray[Any]:
    """Return an array in which each row is filled with one of the values."""
    array = np.empty(shape, object)
    for row, value in enumerate(values):
        array[row] = value
    return array


def _image(width: int, height: int, seed: int = 0, color: int | None = None) -> bytes:
    """Return a PNG file of noise, or of one shade of grey."""
    from PIL import Image

    pixels = np.random.default_rng(seed).integers(64, 192, (height, width, 3), np.uint8)
    if color is not None:
        pixels.fill(color)
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, "PNG")
    return file.getvalue()


def trial_for(module: nn.Module) -> Trial:
    """Return the test settings that suit a module's precision and device."""
    is_on_cpu = device_of(module).type == "cpu"
    tolerances = [HALF_TOLERANCES.get(each.dtype, 0.0) for each in module.parameters()]
    return Trial(max([Trial.tolerance if is_on_cpu else GPU_TOLERANCE, *tolerances]), is_on_cpu)


def model_batching(
    model: TorchModel, running: Callable[[TorchModel], ServedModel] | None = None
) -> Batching:
    """Test whether a model, including its preprocessing, can batch several requests.

    If the weights are on other machines, `running` returns the model that computes there.
    """
    if running is None and device_of(model.module).type == "meta":
        return Batching("it has no weights to test it with")
    running, trial = running or (lambda model: model), trial_for(model.module)
    if not model.preprocessing.encoding and model.inputs[0].content != "record":
        batching = establish_batching(running(model), trial)
        if batching.was_tried or not model.has_steady_cost:
            return batching
    # Numbers and records are prepared one sample at a time, so it is enough to try the module.
    bare = replace(model, preprocessing=read_tensors(model.signature))
    return establish_batching(running(bare), trial)


def generator_batching(generator: TextGenerator) -> Batching:
    """Test whether the prompts of several requests can be padded into one batch."""
    module = generator.module
    for name, neutral in PROMPT_SETTINGS.items():
        reads_prompt = name.startswith("encoder") or not module.config.is_encoder_decoder
        if reads_prompt and getattr(module.generation_config, name, None) not in (None, neutral):
            return Batching(f"its setting {name} also applies to the padding of a prompt")
    return establish_batching(_NextToken(generator), trial_for(module))


@dataclass(frozen=True)
class _NextToken:
    """The logits of a language model's first new token, which take one step to compute."""

    generator: TextGenerator

    name = version = ""
    inputs = TextGenerator.inputs
    outputs = (TensorSpec("output", "FP32", (-1, -1)),)
    class_names = ()

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        (texts,) = inputs.values()
        with torch.inference_mode(), quiet_generation():
            generated = self.generator.module.generate(
                **self.generator.encode([*texts]),
                do_sample=False,
                num_beams=1,
                min_length=0,
                max_new_tokens=1,
                return_dict_in_generate=True,
                output_logits=True,
                **self.generator.special_tokens(),
            )
        return {"output": as_array(generated.logits[0])}
