"""What another machine gets of a run."""

from __future__ import annotations

from types import SimpleNamespace

from coterie.runs.signature import InputTensor, Signature, read_signature
from coterie.serving.replicas.model_files import ModelFiles


def test_weights_and_signature_are_found_in_the_new_folder(tmp_path):
    weights, signature = (
        tmp_path / "model.safetensors",
        Signature(inputs=(InputTensor(name="input", datatype="FP32", shape=(3,)),)),
    )
    weights.write_bytes(b"weights")
    source = SimpleNamespace(
        weights=lambda step: SimpleNamespace(path=weights, version="40", shards=()),
        signature=lambda: signature, task="greek", learner="greek", check_delivered=lambda: None,
    )  # fmt: skip
    sent = ModelFiles.read(source, "best")
    folder = tmp_path / "copy"
    folder.mkdir()
    assert sent.write(folder) == f"{folder}/greek"
    assert sent.version == "40"
    assert (folder / "best-greek.safetensors").read_bytes() == b"weights"
    assert read_signature(folder, "greek") == signature


def test_files_stay_in_their_folder(tmp_path):
    folder = tmp_path / "run"
    folder.mkdir()
    ModelFiles("1", "", {"../../outside.safetensors": b"", "job.yaml": b"", "net.py": b"x"}).write(
        folder
    )
    assert [path.name for path in folder.iterdir()] == ["outside.safetensors"]
