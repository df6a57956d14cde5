"""Gives an export the files that accompany the weights of its base model."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

import torch

from coterie.data.pretrained.model_files import CONFIG_FILE, TEMPLATES, TEXT_SUFFIXES
from coterie.llm.chat.chat_template import end_token_ids
from coterie.llm.quantization.quantized import without_quantization

GENERATION_FILE = "generation_config.json"
TEMPLATE_FILE = "chat_template.jinja"
DTYPE_KEYS = ("dtype", "torch_dtype")
# The Hub is asked for the same patterns. No format of weights matches them.
COMPANIONS = (
    *(f"*.{suffix}" for suffix in (*TEXT_SUFFIXES, "py", "md", "bpe", "vocab", "yaml")),
    *("LICEN[CS]E*", "[Ll]icen[cs]e*", "*-LICENSE*", "*_LICENSE*", "NOTICE*", "Notice*"),
    *("COPYING*", "USE_POLICY*", "USAGE_POLICY*", "tokenizer.model*"),
    f"{TEMPLATES}/*.jinja",
)
PROCESSOR_FILES = ("*processor_config.json", "chat_template.json")
# These describe weights that an export does not have.
OUTDATED = re.compile(r".*\.index\.json|adapter_.*|(hf_)?quant(ize|ization)?_config\.json")
# Older formats keep the chat template in these files, and processors prefer them.
TEMPLATE_HOLDERS = ("tokenizer_config.json", "chat_template.json", "processor_config.json")


def copy_companions(base: Path, folder: Path) -> None:
    """Copy a model's settings, tokenizer, processors, licence and code, but none of its weights."""
    for path in {path for pattern in COMPANIONS for path in base.glob(pattern)}:
        if path.is_file() and not path.name.startswith(".") and not OUTDATED.fullmatch(path.name):
            target = folder / path.relative_to(base)
            target.parent.mkdir(exist_ok=True)
            shutil.copyfile(path, target)


def update_config(folder: Path, dtypes: Collection[torch.dtype], is_untied: bool) -> None:
    """Make a copied configuration describe weights with these types, and load them unrounded."""

    def updated(config: Mapping[str, Any]) -> dict[str, Any]:
        found = {key: updated(v) if isinstance(v, Mapping) else v for key, v in config.items()}
        if torch.float32 in dtypes:
            found |= {key: "float32" for key in DTYPE_KEYS if "float16" in str(found.get(key))}
        if is_untied and "tie_word_embeddings" in found:
            found["tie_word_embeddings"] = False
        return found

    def change(config: dict[str, Any]) -> dict[str, Any]:
        config = updated(without_quantization(config))
        is_mixed = torch.float32 in dtypes and bool({torch.float16, torch.bfloat16} & {*dtypes})
        if is_mixed and not any(map(config.get, DTYPE_KEYS)):  # The first tensor would decide.
            config["dtype"] = "float32"
        return {**config, "tie_word_embeddings": False} if is_untied else config

    _change_json(folder / CONFIG_FILE, change)


def add_stop_tokens(generation_config: Any, tokenizer: Any, folder: Path) -> None:
    """Write the base's generation settings, if they lack the token that ends trained responses."""
    copied = folder / GENERATION_FILE
    settings = json.loads(
        copied.read_bytes() if copied.is_file() else generation_config.to_json_string()
    )
    if (stops := with_stop_tokens(settings.get("eos_token_id"), tokenizer)) is not None:
        _write_json(folder / GENERATION_FILE, {**settings, "eos_token_id": stops})


def with_stop_tokens(known: int | list[int] | None, tokenizer: Any) -> list[int] | None:
    """Add the tokens that end responses to a model's own, or return None if it has them all."""
    known = [known] if isinstance(known, int) else known or []
    added = sorted(end_token_ids(tokenizer).difference(known))
    return [*known, *added] if added else None


def replace_chat_template(tokenizer: Any, folder: Path) -> None:
    """Make a tokenizer's chat template the only one that any file of a folder holds."""
    shutil.rmtree(folder / TEMPLATES, ignore_errors=True)
    (folder / TEMPLATE_FILE).unlink(missing_ok=True)
    tokenizer.save_chat_templates(str(folder), {}, None, save_jinja_files=True)
    is_single = isinstance(tokenizer.chat_template, str)

    def change(settings: dict[str, Any]) -> dict[str, Any]:
        if is_single and "chat_template" in settings:
            return {**settings, "chat_template": tokenizer.chat_template}
        return {key: value for key, value in settings.items() if key != "chat_template"}

    if not is_single:
        (folder / "chat_template.json").unlink(missing_ok=True)
    for name in TEMPLATE_HOLDERS:
        if (folder / name).is_file():
            _change_json(folder / name, change)


def _change_json(path: Path, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    before = json.loads(path.read_bytes())
    if (after := change(before)) != before:
        _write_json(path, after)


def _write_json(path: Path, values: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(values, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
