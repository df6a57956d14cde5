"""Builds tiny models with sentence-transformers."""

import pytest

from tests.libraries.tiny_models import save_with_words

library = pytest.importorskip("sentence_transformers", reason="nox -s libraries installs it")
modules = pytest.importorskip("sentence_transformers.sentence_transformer.modules")


def save(folder, base, *head, mode="mean", tokenizer=None, transformer=None, **options):
    """Let the library save a model that it has built around a transformer."""
    source = save_with_words(base, folder / "base", **tokenizer or {})
    first = modules.Transformer(source, **transformer or {})
    parts = [first, modules.Pooling(16, mode), *head]
    model = library.SentenceTransformer(modules=parts, device="cpu", **options)
    model.save(str(folder / "model"), create_model_card=False)
    return folder / "model"
