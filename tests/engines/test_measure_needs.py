import psutil
from safetensors.torch import save_file
from torch import nn

from coterie.config.job import load_job
from coterie.engines.measure_needs import measure_serving, measure_training
from coterie.serving.open import open_model
from tests.support.deployments import JOB


def test_an_agent_gets_more_than_training_took():
    needs = measure_training(load_job(JOB))
    assert needs.model_bytes == 4 * 153_610
    assert needs.memory_bytes > psutil.Process().memory_info().rss


def test_a_server_is_measured_with_its_weights(tmp_path):
    save_file(nn.Linear(3, 2).state_dict(), path := tmp_path / "net.safetensors")
    assert measure_serving(open_model(path, model=nn.Linear(3, 2))).model_bytes == 4 * 8
