"""Saves tiny text encoders as folders of Hugging Face and sentence-transformers."""

from __future__ import annotations

import json

import pytest


def write(path, value):
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(value))


def list_modules(folder, *kinds):
    modules = [
        {"path": f"{n}_{kind}" if n else "", "type": f"sentence_transformers.models.{kind}"}
        for n, kind in enumerate(("Transformer", "Pooling", *kinds))
    ]
    write(folder / "modules.json", modules)
    write(folder / "1_Pooling/config.json", {"pooling_mode_mean_tokens": True})


transformers = pytest.importorskip("transformers")
WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "good", "bad", "film"]


def save(folder, module):
    (folder / "vocab.txt").write_text("\n".join(WORDS))
    tokenizer = transformers.BertTokenizer(str(folder / "vocab.txt"))
    module.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
