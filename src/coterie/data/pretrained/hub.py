"""Downloads models and adapters from the Hugging Face Hub."""

from __future__ import annotations

import functools
import re
from pathlib import Path

from coterie.config.installed import require_package
from coterie.data.pretrained.loading import pretrained_errors

HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)
# Repositories often hold their weights in several formats, of which only one is needed.
WANTED_FILES = (
    *("*.json", "*.jinja", "*.model", "*.tiktoken", "*.txt"),
    *("model*.safetensors", "adapter_model.safetensors", "[0-9]_*/model.safetensors"),
)
OTHER_FORMATS = ("coreml/*", "onnx/*", "openvino/*", "original/*")


def is_hub_name(name: str) -> bool:
    """Check whether a name has the form OWNER/MODEL, and is not meant as a local path.

    >>> is_hub_name("HuggingFaceTB/SmolLM2-135M"), is_hub_name("./models"), is_hub_name("support")
    (True, False, False)
    """
    is_file = name.endswith((".safetensors", ".pt", ".pth", ".yaml"))
    return bool(HUB_NAME.fullmatch(name)) and not is_file and not Path(name).parent.exists()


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
