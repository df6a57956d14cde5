"""`predict` copies the images of a run to the GPU as bytes, and waits only for the outputs."""

import numpy as np

import coterie
from coterie.serving.batch.messages import Order, pack, unpack
from coterie.serving.batch.predictor import IMAGE_ROWS, Predictor
from coterie.serving.inputs.input_forms import read_files
from coterie.serving.loading.open import open_model
from tests.support.image_jobs import run, write_images


def test_images_reach_the_gpu_as_bytes(gpu, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_images("photos", num=IMAGE_ROWS, size=(32, 32))
    run("train", "photos", "--epochs", "1")
    model = open_model("photos", device="cuda")
    data = pack(read_files([tmp_path / "photos"], model)[0])
    predictor = Predictor(model, Order())
    with gpu.count() as counts:
        (part,) = unpack(predictor.compute(0, data))[1]
    predictor.close()
    pixels = coterie.preprocess("photos", "photos")
    assert pixels.numel() <= counts.to_device_bytes < 1.01 * pixels.numel()
    assert counts.waits == 2, counts.places  # one for the outputs of each batch
    expected = coterie.load("photos", device="cpu")(pixels).detach()
    np.testing.assert_allclose(part[1]["output"], expected, atol=1e-4)
