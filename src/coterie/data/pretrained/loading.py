"""Loads configurations and tokenizers from the Hugging Face Hub or a folder, with clear errors."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from coterie.config.installed import require_package
from coterie.data.pretrained.errors import pretrained_errors
from coterie.errors import JobError

# For exceptions of `huggingface_hub`, by class name: the problem and the remedy.


def load_config(
    source: str | Path, revision: str | None = None, trust_remote_code: bool = False
) -> Any:
    """Load the configuration of a model."""
    return _load("AutoConfig", source, revision, trust_remote_code)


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


def _load(loader: str, source: str | Path, revision: str | None, trust_remote_code: bool) -> Any:
    require_package("transformers", f"the model {source}")
    import transformers

    with pretrained_errors(source):
        return getattr(transformers, loader).from_pretrained(
            str(source), revision=revision, trust_remote_code=trust_remote_code
        )


@contextmanager
def without_progress_bars() -> Iterator[None]:
    """Hide the progress bars of transformers, which would break into a command's output."""
    from transformers.utils import logging

    was_enabled = logging.is_progress_bar_enabled()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        if was_enabled:
            logging.enable_progress_bar()
