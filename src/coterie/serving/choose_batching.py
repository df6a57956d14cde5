"""Determines whether the requests to an opened model can share batches."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import torch
from numpy.typing import NDArray
from torch import nn

from coterie.data.arrays import TensorSpec
from coterie.serving.huggingface import TextGenerator
from coterie.serving.model import Arrays, Batching, ServedModel
from coterie.serving.preprocessing import read_tensors
from coterie.serving.row_independence import Trial, establish_batching
from coterie.serving.torch_model import TorchModel, as_array
from coterie.tasks.samples import device_of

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
    batching = establish_batching(running(model), trial)
    if not batching.was_tried and model.has_steady_cost:
        # A transform of numbers sees one sample at a time, so it is enough to try the module.
        bare = replace(model, preprocessing=read_tensors(model.signature))
        return establish_batching(running(bare), trial)
    return batching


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
        with torch.inference_mode():
            generated = self.generator.module.generate(
                **self.generator.encode([*texts]),
                do_sample=False,
                num_beams=1,
                max_new_tokens=1,
                pad_token_id=self.generator.tokenizer.pad_token_id,
                return_dict_in_generate=True,
                output_logits=True,
            )
        return {"output": as_array(generated.logits[0])}
