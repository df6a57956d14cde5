"""Images reach a GPU as bytes and without a wait, and are normalised and augmented there."""

import pytest
import torch
from torch import nn

from coterie.config.images_spec import ImagesSpec
from coterie.machine.compute import host_copies
from coterie.machine.compute.torch_device import move_tensor
from coterie.tasks import images
from coterie.tasks.unsupervised.contrastive import Contrastive
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.support.emulated_cuda import CARDS
from tests.support.image_jobs import task_keys, write_images

BATCH = [0, 3, 5, 8]
IMAGE_BYTES = 3 * 32 * 32


@pytest.fixture
def task(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_images("photos", num=10)
    keys = task_keys() | {"size": [32, 32], "flip": True}
    return images.images_task("photos", ImagesSpec(**keys), ".")


def learner(task, device):
    return ModelLearner(LearnerSetup(task, torch.optim.SGD, device=device))


def test_a_batch_is_copied_as_bytes_and_finished_on_the_device(gpu, task):
    on_gpu = learner(task, "cuda")
    on_gpu.fetch(BATCH)
    with gpu.count() as counts:
        found, _ = on_gpu.fetch(BATCH).data
    assert counts.waits == counts.to_host_bytes == 0, counts.places
    assert 0 <= counts.to_device_bytes - len(BATCH) * IMAGE_BYTES < 256
    assert counts.launches >= 5
    on_cpu = learner(task, "cpu")
    on_cpu.fetch(BATCH)
    assert torch.allclose(found.cpu(), on_cpu.fetch(BATCH).data[0], atol=1e-4)


def test_an_evaluation_copies_bytes_too(gpu, task):
    on_gpu = learner(task, "cuda")
    with gpu.count() as counts:
        scores = on_gpu.score()
    assert 0 <= counts.to_device_bytes - task.num_test * IMAGE_BYTES < 256
    assert scores == pytest.approx(learner(task, "cpu").score(), abs=1e-4)


def test_the_default_views_of_images_are_made_on_the_device(gpu):
    samples = torch.rand(9, 3, 32, 32)
    encoder = nn.Sequential(nn.Flatten(), nn.Linear(IMAGE_BYTES, 4))
    task = Contrastive("views", encoder, samples, samples)
    on_gpu = learner(task, "cuda")
    with gpu.count() as counts:
        views, _ = on_gpu.fetch(BATCH).data
    assert counts.waits == 0, counts.places
    assert counts.to_device_bytes < 1.1 * samples[BATCH].nbytes
    assert torch.allclose(views.cpu(), learner(task, "cpu").fetch(BATCH).data[0], atol=1e-5)


@pytest.mark.parametrize("copy", [host_copies.hand_over, move_tensor])
def test_a_large_input_arrives_during_the_previous_step(gpu, copy):
    gpu.configure(**CARDS["T4"], hollow=True)
    pixels = torch.ones(8 << 20, dtype=torch.uint8).pin_memory()
    matrix = torch.empty(4096, 4096, device="cuda")
    torch.cuda.synchronize()
    with gpu.count() as counts:
        matrix @ matrix
        total = copy(pixels, torch.device("cuda"))[:100].sum()
    assert counts.waits == 0
    assert counts.modelled_s - counts.busy_s < counts.to_device_bytes / 15.75e9 / 4
    assert total == 100
