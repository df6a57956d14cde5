"""Describes the inputs and outputs of Hugging Face models, and generates text."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from coterie.data.features.text_tokenizer import TextTokenizer
from coterie.data.pretrained import loading
from coterie.data.pretrained.base_model import find_folder
from coterie.data.pretrained.loading import max_positions
from coterie.data.samples.arrays import TensorSpec, as_objects
from coterie.errors import JobError
from coterie.machine.dependencies.torch_modules import accepts, base_model, device_of
from coterie.runs.signature import InputTensor, Signature
from coterie.serving.inputs.preprocessing import Preprocessing, as_text
from coterie.serving.models.model import CUT_OFF, NOTICE, Arrays, Batching
from coterie.serving.models.sentence_embeddings import SentenceEncoder
from coterie.tasks.datasets.data_signature import INPUT

TOKENS, IMAGES = "input_ids", "pixel_values"  # input names of Hugging Face models
MASK = "attention_mask"
SEGMENTS = "token_type_ids"
NO_LIMIT = 10**9  # A tokenizer without a limit states a length above this.
MAX_NEW_TOKENS = 64  # for models whose generation config sets no limit
MAX_TARGET_TOKENS = 512  # the same for an encoder-decoder
UNSET_LENGTH = 20  # Former releases of transformers stored this default with a model.


def load_tokenizer(name: str, root: str | Path) -> Any:
    """Load a tokenizer that `use` can replace. Its folder may be relative to `root`."""
    try:
        return loading.load_tokenizer(find_folder(name, root) or name)
    except JobError as error:
        raise JobError(f"{error} To use another tokenizer, pass --use tokenizer=NAME.") from error


def load_image_processor(name: str, root: str | Path) -> Any:
    """Load an image processor that `use` can replace. Its folder may be relative to `root`."""
    try:
        return loading.load_image_processor(find_folder(name, root) or name)
    except JobError as error:
        raise JobError(
            f"{error} To prepare the images yourself, pass --use transform=my_task:prepare."
        ) from error


def max_tokens(module: nn.Module, tokenizer: Any) -> int | None:
    """Return the longest sequence that tokenizer and model allow, or None without a limit."""
    config = getattr(base_model(module), "config", None)
    limits = [tokenizer.model_max_length, getattr(config, "max_position_embeddings", None)]
    for name, part in module.named_modules():
        # RoBERTa and its relatives count positions from the padding index.
        if name.endswith("position_embeddings") and getattr(part, "padding_idx", None) is not None:
            limits.append(len(part.weight) - part.padding_idx - 1)
    return min((int(each) for each in limits if each and 0 < each < NO_LIMIT), default=None)


def tokenizer_name(module: nn.Module) -> str:
    """Return the Hub ID or folder that the model was loaded from, or "" if it has none."""
    config = getattr(base_model(module), "config", None)
    return str(getattr(config, "name_or_path", None) or "")


def describe_inputs(module: nn.Module) -> Signature:
    """Return the signature of a Hugging Face model for tokens, images or audio."""
    main = str(getattr(module, "main_input_name", TOKENS))
    if main == TOKENS:
        names = (TOKENS, MASK, SEGMENTS) if _reads_segments(module) else (TOKENS, MASK)
        tokens = (InputTensor(name=n, datatype="INT64", shape=(-1,)) for n in names)
        return Signature(inputs=tuple(tokens))
    shape = _image_shape(module) if main == IMAGES else (-1,)
    return Signature(inputs=(InputTensor(name=main, datatype="FP32", shape=shape),))


def _reads_segments(module: nn.Module) -> bool:
    """Check whether the model takes `token_type_ids` to tell the texts of a pair apart."""
    if not accepts(module.transformer if isinstance(module, SentenceEncoder) else module, SEGMENTS):
        return False
    with suppress(JobError):
        return SEGMENTS in load_tokenizer(tokenizer_name(module), ".").model_input_names
    return bool(getattr(module.config, "type_vocab_size", 0) > 1)


def _image_shape(module: nn.Module) -> tuple[int, ...]:
    """Return the image shape, with a dynamic height and width if the model allows that."""
    config = getattr(module, "config", None)
    num_channels = getattr(config, "num_channels", 3)
    size = getattr(config, "image_size", None)
    if not size:
        return num_channels, -1, -1
    height, width = (size, size) if isinstance(size, int) else size[-2:]
    shape = 1, num_channels, height // 2, width // 2
    other = torch.zeros(shape, device=device_of(module), dtype=getattr(module, "dtype", None))
    try:
        with torch.inference_mode():
            module(other)
    except ValueError, RuntimeError:
        return num_channels, height, width
    return num_channels, -1, -1


def with_any_length(signature: Signature) -> Signature:
    """Make all dimensions dynamic, since sampled texts may have equal lengths by chance."""
    inputs = tuple(i.model_copy(update={"shape": (-1,) * len(i.shape)}) for i in signature.inputs)
    return signature.model_copy(update={"inputs": inputs})


def class_names(module: nn.Module) -> tuple[str, ...]:
    """Return the class names from a classifier's configuration."""
    config = getattr(base_model(module), "config", None)
    names = getattr(config, "id2label", None) or {}
    found = tuple(str(names[number]) for number in sorted(names))
    return () if found == tuple(f"LABEL_{number}" for number in range(len(found))) else found


def is_classifier(module: nn.Module) -> bool:
    """Check whether the model returns the logits of single-label classification."""
    base = base_model(module)
    config = getattr(base, "config", None)
    is_single_label = getattr(config, "problem_type", None) in (None, "single_label_classification")
    return type(base).__name__.endswith("Classification") and is_single_label


def can_generate(module: nn.Module) -> bool:
    """Check whether the model can generate text."""
    check = getattr(module, "can_generate", None)
    return callable(check) and bool(check())


@dataclass(frozen=True)
class TextGenerator:
    """Generates text with a language model, without sampling."""

    name: str
    version: str
    module: Any
    tokenizer: Any
    batching: Batching = field(default_factory=Batching)
    max_tokens: int | None = None  # replaces the generation config's `max_new_tokens`
    columns: tuple[str, ...] = ()

    inputs = (TensorSpec(INPUT, "BYTES", (-1,), "text"),)
    outputs = (TensorSpec("output", "BYTES", (-1,), "text"),)
    class_names = ()

    @property
    def preprocessing(self) -> Preprocessing:
        limit = self._input_limit()

        def lengths(inputs: Arrays) -> list[int]:
            return self._texts.lengths([[*map(as_text, inputs[INPUT])]], limit)

        return Preprocessing(self.inputs, dict, max_tokens=limit, lengths=lengths)

    @cached_property
    def _texts(self) -> TextTokenizer:
        return TextTokenizer(self.tokenizer)

    def predict_with_notices(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        """Also say which texts of an encoder-decoder were cut off."""
        texts = [*map(as_text, inputs[INPUT])]
        if not (self.module.config.is_encoder_decoder and all(texts)):
            return self.predict(inputs)
        tokens, limit = self.generate_tokens(self.encode(texts)), self._num_new_tokens(0)
        # The first token starts the decoder, and some models force an end as their last token.
        ends = np.isin(tokens[:, 1:limit].tolist(), self.module.generation_config.eos_token_id)
        notice = f"The output {CUT_OFF} {limit} tokens. Raise it with --use max_tokens=N."
        return {
            "output": as_objects(self.tokenizer.batch_decode(tokens, skip_special_tokens=True)),
            NOTICE: as_objects("" if row.any() else notice for row in ends),
        }

    def _input_limit(self) -> int | None:
        is_cut = self.module.config.is_encoder_decoder
        return max_tokens(self.module, self.tokenizer) if is_cut else None

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        """Generate a continuation of each prompt."""
        texts = [as_text(raw) for raw in inputs[INPUT]]
        if not all(texts):
            raise JobError("A prompt is empty. Send some text for the model to continue.")
        encoded = self.encode(texts)
        num_new = self._num_new_tokens(encoded["input_ids"].shape[1])
        if len(texts) > 1 and num_new < self._num_new_tokens(0):
            # A long prompt would shorten the continuations of the others.
            alone = [self.predict({INPUT: each}) for each in np.split(inputs[INPUT], len(texts))]
            return {"output": np.concatenate([each["output"] for each in alone])}
        return {"output": np.array(self.continue_tokens(encoded), dtype=object)}

    def continue_tokens(self, encoded: Any) -> list[str]:
        """Generate a text for each row of a padded batch."""
        tokens = self.generate_tokens(encoded)
        return list(self.tokenizer.batch_decode(tokens, skip_special_tokens=True))

    def generate_tokens(self, encoded: Any) -> Any:
        """Return the new tokens for each row of a padded batch."""
        num_new = self._num_new_tokens(encoded["input_ids"].shape[1])
        with torch.inference_mode(), loading.quiet_generation():
            tokens = self.module.generate(
                **encoded, do_sample=False, max_new_tokens=num_new, **self.special_tokens()
            )
        if not self.module.config.is_encoder_decoder:
            tokens = tokens[:, encoded["input_ids"].shape[1] :]
        return tokens

    def encode(self, texts: list[str]) -> Any:
        """Tokenize prompts with padding, and move them to the model's device."""
        self.tokenizer.padding_side = "right" if self.module.config.is_encoder_decoder else "left"
        if self.tokenizer.pad_token is None:
            self.tokenizer.pad_token = self.tokenizer.eos_token
        encoded = self._texts.encode(
            [texts], self._input_limit(), padding=True, return_tensors="pt"
        )
        return encoded.to(device_of(self.module))

    def special_tokens(self) -> dict[str, Any]:
        """Return the arguments of `generate` that name special tokens."""
        return {"pad_token_id": self.tokenizer.pad_token_id}

    @property
    def default_max_tokens(self) -> int:
        """The length of the longest text that `predict` generates."""
        configured = self.max_tokens or self.module.generation_config.max_new_tokens
        if configured or not self.module.config.is_encoder_decoder:
            return int(configured or MAX_NEW_TOKENS)
        length = int(self.module.generation_config.max_length or UNSET_LENGTH)
        return MAX_TARGET_TOKENS if length == UNSET_LENGTH else length - 1

    def _num_new_tokens(self, num_given: int) -> int:
        """Return the configured number of new tokens, limited by the context."""
        config = self.module.config
        wanted = self.default_max_tokens
        limit = max_positions(config) or None
        if config.is_encoder_decoder or limit is None:
            return min(wanted, limit or wanted)
        if num_given >= limit:
            raise JobError(
                f"A prompt has {num_given} tokens, but the model needs fewer than {limit}. "
                "Shorten it."
            )
        return int(min(wanted, limit - num_given))
