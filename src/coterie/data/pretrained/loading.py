"""Loads configurations, tokenizers and processors from the Hugging Face Hub or a folder."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from coterie.config.installed import require_package
from coterie.data.pretrained.errors import pretrained_errors
from coterie.data.pretrained.hub.timeouts import limit_timeouts
from coterie.data.pretrained.prefetch import prefetch
from coterie.errors import JobError

# In tokenizer_config.json, it stops transformers from adapting a tokenizer to the architecture.
VERBATIM_KEY = "coterie_verbatim"


def load_config(
    source: str | Path, revision: str | None = None, trust_remote_code: bool = False, **changes: Any
) -> Any:
    """Load the configuration of a model, and override the settings in `changes`."""
    with without_warnings("transformers.configuration_utils", "You passed `num_labels"):
        return _load("AutoConfig", source, revision, trust_remote_code, **changes)


def max_positions(config: Any) -> int:
    """Return the number of positions that a configuration states or YaRN reaches, or else 0."""
    limit = max(0, getattr(config, "max_position_embeddings", None) or 0)
    rope = getattr(config, "rope_parameters", None) or {}
    if rope.get("rope_type") == "yarn":
        original = rope.get("original_max_position_embeddings") or limit
        limit = max(limit, original * (rope.get("factor") or 1))
    return int(limit)


def load_tokenizer(
    source: str | Path, revision: str | None = None, trust_remote_code: bool = False
) -> Any:
    """Load the tokenizer of a model."""
    loader = "PreTrainedTokenizerFast" if _is_verbatim(source) else "AutoTokenizer"
    tokenizer = _load(loader, source, revision, trust_remote_code)
    # Without its files, transformers builds a tokenizer for which every word is unknown.
    if set(tokenizer.get_vocab()) <= {*tokenizer.all_special_tokens, "▁"}:
        raise JobError(
            f"{source} has no tokenizer files. Save the tokenizer there with save_pretrained."
        )
    return tokenizer


def _is_verbatim(source: str | Path) -> bool:
    with suppress(OSError, ValueError, TypeError):
        return VERBATIM_KEY in json.loads(Path(source, "tokenizer_config.json").read_bytes())
    return False


def load_image_processor(source: str | Path) -> Any:
    """Load the image processor of a model."""
    require_package("PIL", "an image processor")
    return _load("AutoImageProcessor", source, None, trust_remote_code=False)


def load_feature_extractor(source: str | Path) -> Any:
    """Load the processor that turns sound into the inputs of a model."""
    return _load("AutoFeatureExtractor", source, None, trust_remote_code=False)


def load_processor(
    source: str | Path, revision: str | None = None, trust_remote_code: bool = False
) -> Any:
    """Load the processor that turns a text and its images into the inputs of a model."""
    require_package("PIL", "images in conversations")
    try:
        processor = _load("AutoProcessor", source, revision, trust_remote_code)
    except JobError as error:
        if not isinstance(error.__cause__, ImportError | ValueError):
            raise
        try:
            processor = _processor_without_video(source, revision, trust_remote_code)
        except Exception:  # The first error says what is missing.
            if "torchvision" in str(error).lower():
                raise JobError(
                    f"The processor of {source} needs torchvision for images. Install the version "
                    "that belongs to your PyTorch."
                ) from error
            raise error from error.__cause__
    if getattr(processor, "image_processor", None) is None:
        raise JobError(
            f"{source} has no processor for images. Save one there with save_pretrained, or remove "
            "the images."
        )
    return processor


def _processor_without_video(source: str | Path, revision: str | None, trust: bool) -> Any:
    """Assemble a processor without its part for videos, which alone needs torchvision."""
    import transformers

    kind = transformers.PROCESSOR_MAPPING[type(load_config(source, revision, trust))]

    class WithoutVideo(kind):  # type: ignore[misc,valid-type]
        def check_argument_for_proper_class(self, name: str, part: Any) -> Any:
            return part and super().check_argument_for_proper_class(name, part)

    loaders = {
        "tokenizer": "AutoTokenizer",
        "image_processor": "AutoImageProcessor",
        "feature_extractor": "AutoFeatureExtractor",
    }
    parts = [
        None if name == "video_processor" else _load(loaders[name], source, revision, trust)
        for name in kind.get_attributes()
    ]
    settings, _ = kind.get_processor_dict(str(source), revision=revision or "main")
    return WithoutVideo.from_args_and_dict(parts, settings)


def load_generation_config(model: Any, source: str | Path, revision: str | None) -> None:
    """Give a model that was built from its configuration the stored generation settings."""
    import transformers

    prefetch(source, revision)
    # Without this file, the model's configuration has the settings.
    with pretrained_errors(source), suppress(OSError):
        model.generation_config = transformers.GenerationConfig.from_pretrained(
            str(source), revision=revision or "main"
        )


def _load(
    loader: str, source: str | Path, revision: str | None, trust_remote_code: bool, **changes: Any
) -> Any:
    require_package("transformers", f"the model {source}")
    import transformers

    limit_timeouts()
    if loader != "AutoConfig":
        prefetch(source, revision, may_run_code=trust_remote_code)
    # Without `trust_remote_code`, transformers would read consent from a chat's standard input.
    options = {"revision": revision, "trust_remote_code": trust_remote_code, **changes}
    with pretrained_errors(source):
        return getattr(transformers, loader).from_pretrained(str(source), **options)


@contextmanager
def without_progress_bars() -> Iterator[None]:
    """Hide the progress bars of transformers, which would break into a command's output."""
    from transformers.utils import logging as bars

    was_enabled = bars.is_progress_bar_enabled()
    bars.disable_progress_bar()
    try:
        yield
    finally:
        if was_enabled:
            bars.enable_progress_bar()


@contextmanager
def quiet_generation() -> Iterator[None]:
    """Hide the advice of transformers about arguments of `generate` that users cannot change."""
    with (
        without_warnings(
            "transformers.generation.utils", "Both `max_new", "custom logits", "Passing"
        ),
        without_warnings("transformers.generation.configuration_utils", "generation flags"),
        without_warnings(
            "transformers.models.whisper.generation_whisper",
            "forced_decoder_ids",
            "will default to",
        ),
        without_warnings("transformers.tokenization_utils_tokenizers", "Ignoring clean_up"),
    ):
        yield


@contextmanager
def without_warnings(logger: str, *texts: str) -> Iterator[None]:
    """Hide the messages of a logger that contain one of these texts."""

    def is_shown(record: logging.LogRecord) -> bool:
        return not any(text in str(record.msg) for text in texts)

    logging.getLogger(logger).addFilter(is_shown)
    try:
        yield
    finally:
        logging.getLogger(logger).removeFilter(is_shown)
