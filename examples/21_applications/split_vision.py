"""A vision model split between device and edge: a meter's camera sends features, not its picture.

python examples/21_applications/split_vision.py [--small]

Pictures are scikit-learn's handwritten digits (E. Alpaydin and C. Kaynak), 8 × 8 pixels, at a
random place of a noisy frame of 32 × 32 bytes. Both halves are trained as one model. Then
`coterie serve` runs the edge's half, and this process, as the camera, asks it over HTTP.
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
    """Several frames of each digit."""
    generator, (images, labels) = torch.Generator().manual_seed(len(data)), data.tensors
    padded = nn.functional.pad(images, [12] * 4)
    shifts = torch.randint(-6, 7, (num_views * len(data), 2), generator=generator).tolist()
    moved = torch.stack([padded[n % len(data)].roll(by, (1, 2)) for n, by in enumerate(shifts)])
    noisy = moved + 0.1 * torch.randn(moved.shape, generator=generator)
    return TensorDataset(noisy.clamp(0, 1), labels.repeat(num_views))


def block(inputs: int, outputs: int, size: int, stride: int = 1) -> list[nn.Module]:
    """A convolution with what usually follows it."""
    return [nn.Conv2d(inputs, outputs, size, stride), nn.BatchNorm2d(outputs), nn.ReLU()]


def camera() -> nn.Module:
    """Few operations, which leave 2 × 6 × 6 numbers."""
    return nn.Sequential(*block(1, 8, 6, 2), nn.Conv2d(8, 2, 4, 2))


def edge(width: int = 64) -> nn.Module:
    """Most of the work, unless it is narrow enough for the camera."""
    layers = [nn.BatchNorm2d(2), *block(2, width, 3), *block(width, width, 3)]
    return nn.Sequential(*layers, nn.AdaptiveMaxPool2d(1), nn.Flatten(), nn.Linear(width, 10))


def ask_edge(weights: Path, sent: torch.Tensor) -> torch.Tensor:
    """The answers of a server with the edge's half to the features of a camera."""
    command = [sys.executable, "-m", "coterie.cli", "serve", weights, "--json", "--port", "0"]
    command += ["--model", "split_vision:edge", "--name", "edge", "--runs", weights.parents[1]]
    tensor = {"name": "input", "shape": sent.shape, "datatype": "FP32"}
    head = json.dumps({"inputs": [tensor | {"parameters": {"binary_data_size": sent.nbytes}}]})
    body = head.encode() + sent.numpy().tobytes()
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=Path(__file__).parent) as server:
        try:
            url = json.loads(server.stdout.readline())["url"] + "/v2/models/edge/infer"
            answer = urlopen(Request(url, body, {"Inference-Header-Content-Length": len(head)}))
            return torch.tensor(json.load(answer)["outputs"][0]["data"]).view(len(sent), -1)
        finally:
            server.terminate()


def main(is_small: bool) -> dict[str, float]:
    """The accuracy of each design on digits that it has not seen."""
    torch.manual_seed(0)
    num_views, num_epochs = (1, 4) if is_small else (8, 6)
    train, test = frames(digits.train_set(), num_views), frames(digits.test_set(), num_views)
    designs = {
        "camera alone, 0 bytes": (camera(), edge(width=16)),
        "thumbnail to the edge, 256 bytes": (nn.AvgPool2d(2), nn.Upsample(32), camera(), edge()),
        "picture to the edge, 1,024 bytes": (camera(), edge()),
    }
    found, (pictures, labels) = {}, test.tensors
    adam = functools.partial(torch.optim.AdamW, lr=0.01)
    cosine = functools.partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=num_epochs)
    for name, halves in designs.items():
        model = nn.Sequential(*halves)
        task = coterie.Supervised("meter", model, train, test, metrics={"hits": digits.accuracy})
        result = coterie.train(task, adam, 64, {"epochs": num_epochs}, scheduler=cosine)
        found[name] = result.summary["metrics"]["hits"]
    model.load_state_dict(result.weights())  # the last design, now in two places
    save_file(model[1].state_dict(), weights := result.folder.resolve() / "edge.safetensors")
    sent = model[0].eval()(pictures).detach()
    answers = ask_edge(weights, sent)
    return found | {f"split, {sent[0].nbytes} bytes": digits.accuracy(answers, labels)}


if __name__ == "__main__":
    for design, value in main("--small" in sys.argv).items():
        print(f"{design:<34} accuracy {value:.3f}")
