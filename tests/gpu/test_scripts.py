"""Every kind of script learns on two GPUs what it learns without Coterie on the CPU."""

from pathlib import Path

import pytest
import torch

from tests.support import unchanged_runs

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.usefixtures("warm_children")]
SCRIPTS = Path(__file__).with_name("scripts")
REAL = ("--script-mode", "real-ranks")
EXACT, FLOAT16, BFLOAT16 = 1e-5, 1e-3, 1e-2


class GpuRuns(unchanged_runs.UnchangedRuns):
    """Gives each agent one GPU, and the plain script none."""

    def __init__(self, folder, script, **options):
        super().__init__(folder, SCRIPTS / script, **options)

    def _fork(self, log, *words, **variables):
        gpu = log.stem.removeprefix("agent-") if log.stem.startswith("agent-") else ""
        return super()._fork(log, *words, CUDA_VISIBLE_DEVICES=gpu, **variables)


@pytest.mark.parametrize(
    ("script", "options", "flags", "tolerance"),
    [
        pytest.param("own_loop.py", {}, ["--exact"], FLOAT16, id="own loop"),
        pytest.param("with_ddp.py", {}, REAL, EXACT, id="real ranks"),
        pytest.param("with_ddp.py", {}, ["--strategy", "all-reduce-fp16"], FLOAT16, id="fp16"),
        pytest.param("with_ddp.py", {}, ["--strategy", "local-sgd(1)"], EXACT, id="local steps"),
        pytest.param("with_trainer.py", {}, ["--exact"], FLOAT16, id="Trainer"),
        pytest.param("with_accelerate.py", {}, ["--exact"], BFLOAT16, id="Accelerate"),
        pytest.param("with_lightning.py", {}, ["--exact"], FLOAT16, id="Lightning"),
    ],
)
def test_a_script_learns_what_the_cpu_learns(gpu, tmp_path, script, options, flags, tolerance):
    gpu.configure(mib="512 512")
    runs = GpuRuns(tmp_path, script, **options)
    runs.run_plain(num_ranks=2 if script == "with_ddp.py" else 0)
    runs.run_shared(*flags, num_agents=2)
    plain, shared = (torch.load(folder / "result.pt") for folder in (runs.plain, runs.shared))
    assert (plain["device"], shared["device"]) == ("cpu", "cuda")
    torch.testing.assert_close(shared["weights"], plain["weights"], atol=tolerance, rtol=0)
