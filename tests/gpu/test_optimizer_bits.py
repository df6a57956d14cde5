"""Full fine-tuning stores AdamW's state in 8 bits if the card needs that, and keeps the choice."""

import gc
import json
from dataclasses import replace

import pytest
import tiny_llama
import torch
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config import installed
from coterie.config.job import load_job, parse_job
from coterie.data.pretrained.weights import ModelSource
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import check_launch
from coterie.llm.models.compact_state import mark_compact
from coterie.llm.models.size import model_size
from coterie.llm.training.step_memory import SAFETY_FACTOR
from coterie.machine.compute.memory_limit import share_bytes
from coterie.model_split import Training
from coterie.runs.checkpoints.manifest import read_meta
from coterie.split.planning.memory import fits_whole, whole_bytes
from coterie.training import optimizer_8bit
from coterie.training.job_setup import setup_from_job
from coterie.training.learner import ModelLearner
from coterie.training.serialization import pack_state, unpack_state
from coterie.training.sharded_state import ShardedState

MIB = 2**20
SIZES = {"hidden_size": 256, "intermediate_size": 896, "num_hidden_layers": 3}
WORK = Training(2 * 32, 32, 2, trains_all=True, optimizer_bits=8)
FINETUNE = "finetune base data.jsonl --full --max-length 32 --batch 2"
TIMED = "chain(Timed(3, batch=2, scaled=True), ErrorFeedback(Int4()), Reduce(), Outer(0.85, 0.5))"
NOTE = "AdamW stores most of its state in 8 bits"


@pytest.fixture
def size(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny_llama.save_llama("base", **SIZES)
    tiny_llama.save_examples("data.jsonl", 40, 20)
    return model_size(ModelSource.named("base"), None)


def allocated_bytes():
    gc.collect()
    return torch.cuda.memory_allocated()


def smallest_card_mib(size, work=WORK, has_peers=False):
    def fits(mib):
        return fits_whole(size, work, share_bytes(None, mib * MIB, 1), 16, has_peers)

    return next(filter(fits, range(1, 1024)))


def full_job(bits, optimizer="torch.optim:AdamW"):
    task = {"kind": "language_model", "model": "base", "train": "data.jsonl", "lora": None}
    task |= {"max_length": 32, "optimizer_bits": bits}
    values = {"name": "tuned", "task": task, "optimizer": optimizer, "batch": 2}
    return parse_job({**values, "until": {"steps": 2}})


def command(words):
    result = CliRunner().invoke(app, words.split(), catch_exceptions=False)
    return result.exit_code, " ".join(result.output.split())


def plan_for(mib):
    memory_bytes = share_bytes(None, mib * MIB, 1)
    return command(f"plan --model base --full --tokens 32 --batch 2 --memory {memory_bytes}")[1]


def saved_types(run, step):
    """Return the types in which a checkpoint holds a matrix's and the embedding's first moment."""
    state = ShardedState.open(run / f"checkpoints/step-{step}")
    matrix = state.optimizer_value("model.layers.0.mlp.up_proj.weight", "codes_1")
    return matrix.dtype, state.optimizer_value("model.embed_tokens.weight", "exp_avg").dtype


@pytest.mark.parametrize("major", [pytest.param(8, marks=pytest.mark.slow), 7])
def test_the_prediction_bounds_the_memory_and_the_update_never_waits(gpu, size, major):
    gpu.configure(major=major)
    before_bytes = allocated_bytes()
    learner = ModelLearner(setup_from_job(full_job(8), "cuda"))
    learner.step([0])
    with gpu.count():
        learner.step([1])
    peak_bytes = torch.cuda.max_memory_allocated() - before_bytes
    assert peak_bytes <= whole_bytes(size, WORK, 16) < 1.15 * SAFETY_FACTOR * peak_bytes
    learner.backward([2])
    with gpu.count() as counts:
        learner.optimizer.step()
    assert counts.waits == 0
    assert counts.launches <= 7 * SIZES["num_hidden_layers"] + 2


@pytest.mark.parametrize("gpus_with_kernel", [("cuda",), ()])
def test_a_state_moves_between_a_gpu_and_a_cpu(gpu, monkeypatch, gpus_with_kernel):
    monkeypatch.setattr(optimizer_8bit, "GPUS_WITH_KERNEL", gpus_with_kernel)

    def trained_on(*devices):
        torch.manual_seed(0)
        model = torch.nn.Linear(40, 30)
        mark_compact([model])
        saved = None
        for device in devices:
            optimizer = optimizer_8bit.AdamW8bit(model.to(device).parameters())
            if saved:
                optimizer.load_state_dict(unpack_state(saved))
            for parameter in model.parameters():
                parameter.grad = torch.randn(parameter.shape).to(device)
            optimizer.step()
            saved = pack_state(optimizer.state_dict())
        return model.cpu().state_dict()

    expected = trained_on("cpu", "cpu", "cpu", "cpu")
    torch.testing.assert_close(trained_on("cuda", "cpu", "cuda", "cpu"), expected)


def test_only_a_job_that_allows_and_needs_8_bits_gets_them(gpu, size):
    def chosen(job):
        pinned, _, is_split = check_launch(job, None)
        return pinned.task.optimizer_bits, is_split

    assert chosen(full_job("auto")) == (32, False)
    gpu.configure(mib=smallest_card_mib(size) + 1 + allocated_bytes() // MIB)
    assert chosen(full_job("auto")) == (8, False)
    assert chosen(full_job(None)) == (None, True)
    assert chosen(full_job("auto", "torch.optim:Adamax")) == (32, True)
    with pytest.raises(JobError, match=r"needs the optimizer torch\.optim:AdamW"):
        chosen(full_job(8, "torch.optim:Adamax"))
    gpu.configure(mib=smallest_card_mib(size) * 9 // 10 + allocated_bytes() // MIB)
    assert chosen(full_job("auto")) == ("auto", True)
    unsplittable = full_job("auto").model_copy(update={"strategy": "all-reduce"})
    assert chosen(unsplittable) == (8, False)


@pytest.mark.slow
@pytest.mark.parametrize("major", [8, 7])
def test_finetune_fits_the_smallest_card_and_resumes_on_a_large_one(gpu, size, tmp_path, major):
    mib = smallest_card_mib(size)
    assert mib < 0.75 * smallest_card_mib(size, replace(WORK, optimizer_bits=32))
    assert NOTE in plan_for(mib)
    gpu.configure(mib=mib + 1 + allocated_bytes() // MIB, major=major)
    code, output = command(f"{FINETUNE} --steps 8")
    assert (code, NOTE in output, "ran out" in output) == (0, True, False), output
    gpu.configure(mib=8192)
    code, output = command(f"{FINETUNE} --steps 10 --resume")
    assert code == 0, output
    assert load_job(tmp_path / "runs/data/job.yaml").task.optimizer_bits == 8
    assert saved_types(tmp_path / "runs/data", 10) == (torch.uint8, torch.float32)


@pytest.mark.slow
def test_a_refusal_names_the_missing_library(gpu, size, monkeypatch):
    monkeypatch.setattr(installed, "_is_installed", lambda package: package != "bitsandbytes")
    assert 'pip install "bitsandbytes' in plan_for(smallest_card_mib(size))


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("size")
def test_a_split_run_chooses_8_bits_and_resumes_on_larger_cards(gpu, desk):
    tiny_llama.save_llama("base", **SIZES | {"num_hidden_layers": 12})  # Measuring takes 64 MiB.
    mib = smallest_card_mib(model_size(ModelSource.named("base"), None)) * 2 // 3
    gpu.configure(mib=f"{mib} {mib}")
    finished = desk.run(*f"{FINETUNE} --steps 2".split())
    assert finished.code == 0, finished.err
    assert NOTE in finished.out + finished.err
    gpu.configure(mib="4096 4096")
    finished = desk.run(*f"{FINETUNE} --steps 4 --resume".split())
    assert finished.code == 0, finished.err
    assert saved_types(desk.runs / "data", 4) == (torch.uint8, torch.float32)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("strategy", ["auto", TIMED], ids=["auto", "timed"])
def test_two_agents_train_the_whole_model(gpu, size, desk, strategy):
    # Only `auto` gets the smallest cards, because timed rounds need more memory than exact steps.
    mib = smallest_card_mib(size, has_peers=True) if strategy == "auto" else 256
    bits = "auto" if strategy == "auto" else 8
    gpu.configure(mib=f"{mib} {mib}")
    settings = ["--set", "agents.use_all=true", "--set", f"strategy={strategy}", "--json"]
    settings += ["--set", f"task.optimizer_bits={bits}", "--no-compare"]
    settings += ["--batch", "16"]  # With two samples, a busy machine's slower agent is left out.
    finished = desk.run(*f"{FINETUNE} --steps 12".split(), *settings)
    assert finished.code == 0, finished.err
    assert NOTE in finished.err
    assert "ran out" not in finished.err
    summary = json.loads(finished.out.splitlines()[-1])
    assert len(summary["shares"]) == 2
    assert summary["metrics"]["test_loss"] < 6  # A random model has 6.2.
    _, meta, _ = read_meta(desk.folder / summary["checkpoint"])
    assert saved_types(desk.runs / "data", meta["num_steps"]) == (torch.uint8, torch.float32)
