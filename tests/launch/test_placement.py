"""`serve`, `chat` and `predict` place a model by the same rules."""

import pytest

from coterie.launch.inference import placement
from coterie.launch.inference.batch_settings import PredictSettings
from coterie.launch.inference.chat import ChatSettings
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.machine.compute import devices, memory_limit
from coterie.machine.compute.devices import Devices
from coterie.machine.limits.resources import Gpu
from coterie.serving.loading.source import Source

MAIN_BYTES = 1000
OPEN = {"listen": "127.0.0.1:0"}
ONE_GPU = (1000,)
TWO_GPUS = (1000, 1000)

# Each row has the model's bytes in 16 bits, the GPUs' bytes, the options, and the results of serve,
# chat and predict. A result names the route and the number of local processes.
LANGUAGE_MODELS = [
    (500, (), {}, "whole 1", "whole 1", "whole 1"),
    (1500, (), {}, "whole 1", "whole 1", "whole 1"),
    (500, (), {"stages": "1"}, "whole 1", "whole 1", "whole 1"),
    (500, (), {"stages": "3"}, "split 3", "split 3", "split 3"),
    (500, (), {"stages": "auto"}, "split 1", "split 1", "split 1"),
    (500, (), {"memory": "1GB"}, "split 1", "split 1", "split 1"),
    (300, (), {"agents": 2}, "split 2", "split 2", "whole 2"),
    (500, (), {"agents": 2}, "split 2", "split 2", "split 2"),
    (1500, (), {"agents": 1}, "split 1", "split 1", "split 1"),
    (500, (), {"replicas": 2}, "whole 2", None, None),
    (500, (), {"replicas": 2, "stages": "2"}, "split 4", None, None),
    (1500, (), {"bits": 8}, "whole 1", "whole 1", "whole 1"),
    (2000, (), {"bits": 8}, "split 1", "split 1", "whole 1"),
    (1500, (), {"bits": 8, "replicas": 2}, "split 2", None, None),
    (500, (), OPEN, "whole 1", None, "whole 1"),
    (900, (), OPEN, "split 1", None, "split 1"),
    (500, (), {**OPEN, "stages": "2"}, "split 1", None, "split 1"),
    (500, (), {**OPEN, "bits": 8}, "split 1", None, "whole 1"),
    (900, (), {**OPEN, "agents": 0}, "split 0", None, "split 0"),
    (900, (), {"engine": "ray"}, "whole 1", None, "split 0"),
    (1500, ONE_GPU, {}, "whole 1", "whole 1", "whole 1"),
    (500, TWO_GPUS, {}, "whole 1", "whole 1", "whole 1"),
    (900, TWO_GPUS, {}, "whole 1", "whole 1", "whole 1"),
    (1500, TWO_GPUS, {}, "split 2", "split 2", "split 2"),
    (1500, (1000, 2000), {}, "split 2", "split 2", "split 2"),
    (1500, (2000, 1000), {}, "whole 1", "whole 1", "whole 1"),
    (1500, TWO_GPUS, {"model": "nets:Net"}, "whole 1", "whole 1", "whole 1"),
    (1500, TWO_GPUS, {"stages": "1"}, "whole 1", "whole 1", "split 2"),
    (1500, TWO_GPUS, {"stages": "auto"}, "split 2", "split 2", "split 2"),
    (1500, TWO_GPUS, {"stages": "auto", "device": "cuda"}, "split 2", "split 2", "split 2"),
    (1500, TWO_GPUS, {"stages": "auto", "device": "cuda:1"}, "split 1", "split 1", "split 1"),
    (1500, TWO_GPUS, {"stages": "auto", "agents": 3}, "split 3", "split 3", "split 3"),
    (1500, TWO_GPUS * 2, {"stages": "2"}, "split 2", "split 2", "split 4"),
    (2000, TWO_GPUS, {"bits": 8}, "split 2", "split 2", "whole 1"),
    (500, TWO_GPUS, OPEN, "whole 1", None, "whole 2"),
    (900, TWO_GPUS, OPEN, "split 2", None, "split 2"),
    (900, TWO_GPUS, {**OPEN, "stages": "3"}, "split 2", None, "split 2"),
    (900, TWO_GPUS, {**OPEN, "replicas": 0}, "split 0", None, None),
    (500, (100,), {**OPEN, "device": "cpu"}, "whole 1", None, "whole 1"),
    (500, (100, 1000), {**OPEN, "device": "cuda:1"}, "whole 1", None, "whole 1"),
]
# A split of another model is refused when it is opened.
OTHER_MODELS = [
    (1500, (), {"agents": 2}, "split 2", "split 2", "whole 2"),
    (1500, (), {"stages": "2"}, "traced 2", "split 2", "split 2"),
    (1500, (), OPEN, "whole 1", None, "whole 1"),
    (1500, TWO_GPUS, {}, "whole 1", "whole 1", "whole 1"),
    (1500, TWO_GPUS, {"stages": "auto"}, "traced 2", "split 2", "split 2"),
]
CASES = [
    pytest.param(
        is_causal, size, gpus, command, options, result, id=f"{name}-{size}-{gpus}-{options}"
    )
    for is_causal, rows in ((True, LANGUAGE_MODELS), (False, OTHER_MODELS))
    for size, gpus, options, *results in rows
    for (name, command), result in zip(
        {"serve": ServeSettings, "chat": ChatSettings, "predict": PredictSettings}.items(),
        results,
        strict=True,
    )
    if result
]


@pytest.mark.slow
@pytest.mark.parametrize(("is_causal", "size", "gpus", "command", "options", "expected"), CASES)
def test_placement(monkeypatch, tmp_path, is_causal, size, gpus, command, options, expected):
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "model.safetensors").write_bytes(bytes(size))
    found = Devices("cuda" if gpus else "cpu", tuple(Gpu("T4", each) for each in gpus))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    for module in (devices, memory_limit):
        monkeypatch.setattr(module, "find_devices", lambda: found)
    for module in (placement, memory_limit):
        monkeypatch.setattr(module, "memory_available_bytes", lambda: MAIN_BYTES)
    monkeypatch.setattr("coterie.serving.loading.pretrained.is_causal_source", lambda _: is_causal)
    weights = "coterie.serving.stages.generation_weights"
    monkeypatch.setattr(f"{weights}.fits_one_process", lambda _, memory, __: size <= memory)
    monkeypatch.setattr(
        f"{weights}.fits_in_bits", lambda _, bits, memory, __: size * bits / 16 <= memory
    )
    placed = command(**options).place(Source.find(tmp_path))
    assert f"{placed.route} {placed.num_local}" == expected
