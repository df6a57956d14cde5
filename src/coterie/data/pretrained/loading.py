"""Loads configurations, tokenizers and image processors from the Hugging Face Hub or a folder."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from coterie.config.installed import require_package
from coterie.data.pretrained.errors import pretrained_errors
from coterie.errors import JobError


def load_config(
    source: str | Path, revision: str | None = None, trust_remote_code: bool = False, **changes: Any
) -> Any:
    """Load the configuration of a model, and override the settings in `changes`."""
    with without_warnings("transformers.configuration_utils", "You passed `num_labels"):
        return _load("AutoConfig", source, revision, trust_remote_code, **changes)


def load_tokenizer(
    source: str | Path, revision: str | None = None, trust_remote_code: bool = False
) -> Any:
    """Load the tokenizer of a model."""
    tokenizer = _load("AutoTokenizer", source, revision, trust_remote_code)
    # Without its files, transformers builds a tokenizer for which every word is unknown.
    if set(tokenizer.get_vocab()) <= {*tokenizer.all_special_tokens, "▁"}:
        raise JobError(
            f"{source} has no tokenizer files. Save the tokenizer there with save_pretrained."
        )
    return tokenizer


def load_image_processor(source: str | Path) -> Any:
    """Load the image processor of a model."""
    require_package("PIL", "an image processor")
    return _load("AutoImageProcessor", source, None, trust_remote_code=False)


def load_generation_config(model: Any, source: str | Path, revision: str | None) -> None:
    """Give a model that was built from its configuration the stored generation settings."""
    import transformers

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

    # Without `trust_remote_code`, transformers would read consent from a chat's standard input.
    with pretrained_errors(source):
        return getattr(transformers, loader).from_pretrained(
            str(source), revision=revision, trust_remote_code=trust_remote_code, **changes
        )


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
def without_warnings(logger: str, *texts: str) -> Iterator[None]:
    """Hide the messages of a logger that contain one of these texts."""

    def is_shown(record: logging.LogRecord) -> bool:
        return not any(text in str(record.msg) for text in texts)

    logging.getLogger(logger).addFilter(is_shown)
    try:
        yield
    finally:
        logging.getLogger(logger).removeFilter(is_shown)
