"""Split inference: a camera computes the first layers and sends features to a server.

python examples/21_applications/split_vision.py [--small]

The images are scikit-learn's 8 × 8 handwritten digits (E. Alpaydin and C. Kaynak), placed in noisy
32 × 32 frames. Both halves are trained as one model. `coterie serve` then runs the edge's half,
and this process plays the camera and sends requests over HTTP.
"""

import functools
import json
import subprocess
import sys
from pathlib import Path
from urllib.request import Request, urlopen

import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import TensorDataset

import coterie
from coterie.tasks import digits


def frames(data: TensorDataset, num_views: int) -> TensorDataset:
    """Place each digit at random positions in noisy frames."""
    generator, (images, labels) = torch.Generator().manual_seed(len(data)), data.tensors
    padded = nn.functional.pad(images, [12] * 4)
    shifts = torch.randint(-6, 7, (num_views * len(data), 2), generator=generator).tolist()
    moved = torch.stack([padded[n % len(data)].roll(by, (1, 2)) for n, by in enumerate(shifts)])
    noisy = moved + 0.1 * torch.randn(moved.shape, generator=generator)
    return TensorDataset(noisy.clamp(0, 1), labels.repeat(num_views))


def block(inputs: int, outputs: int, size: int, stride: int = 1) -> list[nn.Module]:
    return [nn.Conv2d(inputs, outputs, size, stride), nn.BatchNorm2d(outputs), nn.ReLU()]


def camera() -> nn.Module:
    """Build the camera's cheap layers, which output 2 × 6 × 6 values."""
    return nn.Sequential(*block(1, 8, 6, 2), nn.Conv2d(8, 2, 4, 2))


def edge(width: int = 64) -> nn.Module:
    """Build the remaining layers, which do most of the work."""
    layers = [nn.BatchNorm2d(2), *block(2, width, 3), *block(width, width, 3)]
    return nn.Sequential(*layers, nn.AdaptiveMaxPool2d(1), nn.Flatten(), nn.Linear(width, 10))


def predict_on_edge(weights: Path, sent: torch.Tensor) -> torch.Tensor:
    """Serve the edge's layers, and request predictions for the camera's features."""
    command = [sys.executable, "-m", "coterie.cli", "serve", weights, "--json", "--port", "0"]
    command += ["--model", "split_vision:edge", "--name", "edge", "--runs", weights.parents[1]]
    tensor = {"name": "input", "shape": sent.shape, "datatype": "FP32"}
    head = json.dumps({"inputs": [tensor | {"parameters": {"binary_data_size": sent.nbytes}}]})
    body = head.encode() + sent.numpy().tobytes()
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=Path(__file__).parent) as server:
        try:
            url = json.loads(server.stdout.readline())["url"] + "/v2/models/edge/infer"
            response = urlopen(Request(url, body, {"Inference-Header-Content-Length": len(head)}))
            return torch.tensor(json.load(response)["outputs"][0]["data"]).view(len(sent), -1)
        finally:
            server.terminate()


def main(is_small: bool) -> dict[str, float]:
    """Return the test accuracy of each design."""
    torch.manual_seed(0)
    num_views, num_epochs = (1, 4) if is_small else (8, 6)
    train, test = frames(digits.train_set(), num_views), frames(digits.test_set(), num_views)
    designs = {
        "camera alone, 0 bytes": (camera(), edge(width=16)),
        "thumbnail to the edge, 256 bytes": (nn.AvgPool2d(2), nn.Upsample(32), camera(), edge()),
        "picture to the edge, 1,024 bytes": (camera(), edge()),
    }
    results, (pictures, labels) = {}, test.tensors
    adam = functools.partial(torch.optim.AdamW, lr=0.01)
    cosine = functools.partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=num_epochs)
    for name, halves in designs.items():
        model = nn.Sequential(*halves)
        task = coterie.Supervised("meter", model, train, test, metrics={"hits": digits.accuracy})
        result = coterie.train(task, adam, 64, {"epochs": num_epochs}, scheduler=cosine)
        results[name] = result.summary["metrics"]["hits"]
    model.load_state_dict(result.weights())  # split the last design in two
    save_file(model[1].state_dict(), weights := result.folder.resolve() / "edge.safetensors")
    sent = model[0].eval()(pictures).detach()
    logits = predict_on_edge(weights, sent)
    return results | {f"split, {sent[0].nbytes} bytes": digits.accuracy(logits, labels)}


if __name__ == "__main__":
    for design, value in main("--small" in sys.argv).items():
        print(f"{design:<34} accuracy {value:.3f}")
