import psutil
from safetensors.torch import save_file
from torch import nn

from coterie.config.job import load_job
from coterie.deploy.needs import MIB
from coterie.launch.measure_needs import batch_memory_bytes, measure_serving, measure_training
from coterie.serving.loading.open import open_model
from tests.support.deployments import JOB


def test_an_agent_gets_more_than_training_took():
    needs = measure_training(load_job(JOB))
    assert needs.model_bytes == 4 * 153_610
    assert needs.memory_bytes > psutil.Process().memory_info().rss


def test_a_server_is_measured_with_its_weights(tmp_path):
    save_file(nn.Linear(3, 2).state_dict(), path := tmp_path / "net.safetensors")
    assert measure_serving(open_model(path, model=nn.Linear(3, 2))).model_bytes == 4 * 8


def test_a_server_is_measured_with_the_longest_input_that_its_model_accepts(tmp_path):
    class Limited(nn.Conv1d):
        def forward(self, inputs):
            lengths.append(inputs.shape[2])
            assert inputs.shape[2] <= 300
            return super().forward(inputs)

    lengths = []
    save_file(Limited(1, 1, 1).state_dict(), path := tmp_path / "net.safetensors")
    needs = measure_serving(open_model(path, model=Limited(1, 1, 1)))
    assert "assumed size 256" in needs.basis
    assert lengths.count(256) > 2


def test_the_memory_of_a_large_batch_is_extrapolated():
    batches = [0]

    def peak_bytes():  # Loading the model left a peak that small batches stay below.
        return max(1500, 1000 + 100 * max(batches)) * MIB

    assert batch_memory_bytes(batches.append, 1000 * MIB, peak_bytes) == 6400 * MIB
    assert max(batches) == 8
