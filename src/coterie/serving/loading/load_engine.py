"""Loads an engine from a run, an adapter folder, a model folder or a name on the Hub."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

from torch import nn

from coterie.config.chat_options import Vision
from coterie.config.language_model import LanguageModelSpec
from coterie.config.use_spec import UseSpec
from coterie.data.pretrained.chat_settings import add_processor_template
from coterie.errors import JobError
from coterie.llm.chat.image_inputs import vision_of
from coterie.llm.chat.template_options import Options, bind_options, check_options
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.machine.dependencies.torch_modules import base_model
from coterie.runs.checkpoints.stored_weights import BEST
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER
from coterie.serving.loading.language_run import load_run_tokenizer, locate_base, trained_options
from coterie.serving.loading.load import TrainedModel, load_trained
from coterie.serving.loading.source import Source
from coterie.serving.models.huggingface import TOKENS, can_generate, load_tokenizer, tokenizer_name

TOKENIZER_FILES = ("tokenizer_config.json", "tokenizer.json")
MIN_SHARED_TOKENS = 0.5  # as a share of the smaller vocabulary


def load_engine(
    source: str | Path,
    step: str | int = BEST,
    *,
    device: str | None = None,
    runs: str | Path = DEFAULT_RUNS_FOLDER,
    options: EngineOptions | None = None,
    bits: int | None = None,
) -> Engine:
    """Load a language model with its tokenizer, or raise `JobError` if the source has none."""
    trained = load_trained(Source.find(source, runs), step, device=device, bits=bits)
    if not is_language_model(trained.module):
        raise JobError(
            f"{source} holds a {type(base_model(trained.module)).__name__}, which is not a causal "
            "language model. Use it with `coterie predict` or `coterie serve`."
        )
    return Engine(trained.module, find_tokenizer(trained), options)


def is_language_model(module: nn.Module) -> bool:
    """Check whether a module continues texts, unlike an encoder or an encoder-decoder model."""
    model: Any = base_model(module)
    if not can_generate(model) or not hasattr(model, "config"):
        return False
    return model.main_input_name == TOKENS and not model.config.is_encoder_decoder


def find_tokenizer(
    trained: TrainedModel, name: str | None = None, template_options: Options | None = None
) -> Any:
    """Load the named tokenizer, or else the source's own, or else that of its base model.

    `template_options` override those that the model was trained with.
    """
    source = trained.source
    use = getattr(trained.source.spec, "use", None) or UseSpec()
    if isinstance(source.spec, LanguageModelSpec) and not name:
        tokenizer = load_run_tokenizer(source)
    else:
        tokenizer = load_tokenizer(name or use.tokenizer or _own_tokenizer(trained), source.root)
        if name and source.is_huggingface:
            _check_vocabulary(tokenizer, name, source)
        add_processor_template(tokenizer, tokenizer.name_or_path)
        if isinstance(source.spec, LanguageModelSpec):
            bind_options(tokenizer, trained_options(source))
    check_options(tokenizer, options := template_options or use.template_options or {})
    bind_options(tokenizer, options)
    return tokenizer


def _check_vocabulary(tokenizer: Any, name: str, source: Source) -> None:
    """Raise JobError if a tokenizer belongs to another model than the source's own tokenizer."""
    try:
        own = load_tokenizer(str(source.path.resolve()), source.root).get_vocab()
    except JobError:  # A missing or broken tokenizer is a reason to name another one.
        return
    other = tokenizer.get_vocab()
    # Converters respell some tokens, and fine-tuning adds others.
    if len(own.items() & other.items()) < MIN_SHARED_TOKENS * min(len(own), len(other)):
        raise JobError(
            f"The tokenizer {name} has another vocabulary than {source.name}. Name the tokenizer "
            "of the model that it was made from, or remove `tokenizer` from `use`."
        )


def _own_tokenizer(trained: TrainedModel) -> str:
    source = trained.source
    has_own = any((source.path / file).is_file() for file in TOKENIZER_FILES)
    if source.is_huggingface and (has_own or not source.is_adapter):
        return str(source.path.resolve())
    if name := tokenizer_name(trained.module):
        trained.check_processor()
        return name
    raise JobError(
        f"It is not known which tokenizer {source.name} needs. Name it with --use tokenizer=NAME."
    )


def find_vision(trained: TrainedModel) -> Vision | None:
    """Return the source of a model's processor, or None if the model reads only text."""
    source = trained.source
    config = cast(Any, base_model(trained.module)).config
    if isinstance(source.spec, LanguageModelSpec):
        vision = Vision(*locate_base(source), source.spec.trust_remote_code)
    else:
        vision = Vision(config.name_or_path)
    return vision_of(config, vision)
