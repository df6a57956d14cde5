"""A GGUF file stays quantized on a GPU."""

import zipfile
from pathlib import Path

import pytest

from coterie.llm.generation.request import Request
from coterie.serving.loading.load_engine import load_engine


def test_a_gpu_generates_from_the_integers_of_a_gguf_file(gpu, tmp_path):
    pytest.importorskip("gguf")
    with zipfile.ZipFile(Path(__file__).parents[1] / "libraries/gguf_families.zip") as archive:
        engine = load_engine(archive.extract("llama.gguf", tmp_path), device="cuda")
    assert [*engine.stream(Request((5, 6, 7, 8), max_tokens=2))][-1].finish_reason
    weight = engine.module.get_parameter("model.layers.0.mlp.up_proj.weight")
    assert weight.is_cuda
    assert weight.stored_bytes < 1.5 * weight.numel()
