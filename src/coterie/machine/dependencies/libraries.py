"""Compares the versions of the libraries that define models and their inputs between machines."""

from __future__ import annotations

import sys
from collections.abc import Mapping

# Their minor releases have changed architectures, defaults, tokens, losses or environments.
MODEL_LIBRARIES = (
    *("transformers", "peft", "tokenizers", "trl", "accelerate", "bitsandbytes", "diffusers"),
    *("sentence_transformers", "timm", "keras", "lightning", "pytorch_lightning", "gymnasium"),
)


def loaded_libraries() -> dict[str, str]:
    """Return the versions of the model libraries that this process has imported."""
    versions = {name: getattr(sys.modules.get(name), "__version__", "") for name in MODEL_LIBRARIES}
    return {name: str(version) for name, version in versions.items() if version}


def library_mismatch(name: str, libraries: Mapping[str, Mapping[str, str]]) -> str:
    """Return an error if two agents have different minor versions of a library, or else "".

    `libraries` has the result of `loaded_libraries` for each agent.

    >>> library_mismatch("b", {"a": {"peft": "0.18.0"}, "b": {"peft": "0.18.1", "trl": "1.0.0"}})
    ''
    >>> library_mismatch("b", {"a": {"peft": "0.18.0"}, "b": {"peft": "0.17.1"}})
    'b has peft 0.17.1, but a has peft 0.18.0. ... Run `pip install peft==0.18.0` on b.'
    """
    own = libraries[name]
    for other, theirs in libraries.items():
        shared = (each for each in MODEL_LIBRARIES if each in own and each in theirs)
        if differing := [n for n in shared if own[n].split(".")[:2] != theirs[n].split(".")[:2]]:
            found = " and ".join(f"{each} {own[each]}" for each in differing)
            expected = " and ".join(f"{each} {theirs[each]}" for each in differing)
            pins = " ".join(f"{each}=={theirs[each]}" for each in differing)
            return (
                f"{name} has {found}, but {other} has {expected}. They may compute different "
                f"outputs from the same weights and data. Run `pip install {pins}` on {name}."
            )
    return ""
