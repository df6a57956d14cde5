"""Commands print nothing from libraries that the user cannot act on."""

import os
import subprocess
import sys

import pytest

from tests.support.llm.finetuning import base_model as base_model

pytest.importorskip("bitsandbytes")

# Only on CPUs with bfloat16 does bitsandbytes look for a kernel on the Hub, and warn without it.
WITH_BFLOAT16 = "import ctypes\nctypes.CDLL.has_avx512bf16_cpu = staticmethod(lambda: True)\n"


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("options", [[], ["--bits=4"]])
def test_fine_tuning_prints_no_warning(tmp_path_factory, options):
    site = tmp_path_factory.mktemp("site")  # Every process of the run imports its module.
    (site / "sitecustomize.py").write_text(WITH_BFLOAT16)
    paths = os.pathsep.join(filter(None, [str(site), os.environ.get("PYTHONPATH")]))
    words = ["finetune", "base", "chats.jsonl", "--steps=1", "--agents=1", "--device=cpu", *options]
    ended = subprocess.run(
        [sys.executable, "-m", "coterie.cli", *words],
        env=os.environ | {"PYTHONPATH": paths, "HF_HUB_OFFLINE": "1"},
        capture_output=True,
        text=True,
    )
    assert (ended.returncode, ended.stderr) == (0, "")
    assert "gemm_4bit" not in ended.stdout  # The output of agents is shown there.
