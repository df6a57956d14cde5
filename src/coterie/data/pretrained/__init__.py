"""Finds, downloads and loads pretrained models, in the same way for every command."""

from coterie.data.pretrained.errors import pretrained_errors
from coterie.data.pretrained.loading import load_config, load_tokenizer

__all__ = ["load_config", "load_tokenizer", "pretrained_errors"]
