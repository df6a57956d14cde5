"""Downloads models and adapters from the Hugging Face Hub."""

from __future__ import annotations

import functools
from pathlib import Path

from coterie.config.installed import require_package
from coterie.data.pretrained.errors import pretrained_errors

# Repositories often hold their weights in several formats, of which only one is needed.
WANTED_FILES = (
    *("*.json", "*.jinja", "*.model", "*.tiktoken", "*.txt"),
    *("model*.safetensors", "adapter_model.safetensors", "[0-9]_*/model.safetensors"),
)
OTHER_FORMATS = ("coreml/*", "onnx/*", "openvino/*", "original/*")


@functools.cache
def download(name: str, revision: str | None = None) -> Path:
    """Return the folder of a model in Hugging Face's cache, downloading it if necessary."""
    require_package("transformers", f"the Hugging Face model {name}")
    from huggingface_hub import snapshot_download

    with pretrained_errors(name):
        folder = snapshot_download(
            name,
            revision=revision,
            allow_patterns=list(WANTED_FILES),
            ignore_patterns=list(OTHER_FORMATS),
        )
    return Path(folder)
