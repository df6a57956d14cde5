"""Fine-tuning and generation follow one rule for precision, and agree with the CPU."""

import functools
import gc
import json

import pytest
import tiny_llama
import torch
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.cluster.workers.worker import StageContext
from coterie.config.job import parse_job
from coterie.errors import JobError, NonFiniteError
from coterie.launch.start.choose_trainer import launch
from coterie.llm.generation.engine import Engine
from coterie.machine.compute import precision
from coterie.split.training import learner as split_learner
from coterie.training import learner, loss_scale
from coterie.training.job_setup import setup_from_job
from coterie.training.sharded_state import trained_tensors
from tests.split import threads
from tests.support.llm import split_generation as generation
from tests.support.llm.generation import tiny, words

AMPERE, TURING = 8, 7
CARDS = [(AMPERE, torch.bfloat16), (TURING, torch.float16)]
TOLERANCES = {AMPERE: 0.05, TURING: 0.01}  # relative to the norm of the adapter's second matrices


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    folder = tmp_path_factory.mktemp("precision")
    tiny_llama.save_llama(folder / "base", num_hidden_layers=2)
    tiny_llama.save_examples(folder / "data.jsonl", 12, 6)
    gc.freeze()
    return folder


def job_of(root, steps=4, **task):
    spec = {"kind": "language_model", "model": "base", "train": "data.jsonl", "lora": 2, **task}
    keys = {"name": "run", "task": spec, "batch": 4, "until": {"steps": steps}, "root": str(root)}
    optimizer = {"call": "torch.optim:SGD", "with": {"lr": 0.1, "momentum": 0.5}}
    return parse_job({**keys, "optimizer": optimizer, "agents": task.get("stages", 1)})


def train(root, steps=4, resume=None, **task):
    result = launch(job_of(root, steps, **task), root / "runs", resume, lambda event: None)
    assert result.exit_code == 0, result.summary
    return result


def learned(result):
    weights = trained_tensors(result.folder, result.summary["steps"])
    return torch.cat([weights.read(n).flatten() for n in sorted(weights.index) if "lora_B" in n])


def error(found, expected):
    return float((found.cpu() - expected).norm() / expected.norm())


@pytest.fixture(scope="module")
def on_cpu(root):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COTERIE_DEVICE", "cpu")
        return learned(train(root, precision="float32"))


@pytest.fixture
def overflowing(monkeypatch):
    """Start with a loss scale at which float16 overflows, and collect the scales in use."""
    scales = []

    def create():
        scales.append(loss_scale.LossScale(2.0**24))
        return scales[-1]

    for module in (learner, split_learner):
        monkeypatch.setattr(module, "LossScale", create)
    return scales


@pytest.fixture
def stages_on_gpu(monkeypatch):
    monkeypatch.setattr(threads, "StageContext", functools.partial(StageContext, device="cuda"))
    return threads.use_threads(monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize(("major", "dtype"), CARDS)
def test_a_resumed_run_learns_what_the_cpu_learns_and_opens_as_it_was_tuned(
    gpu, root, on_cpu, overflowing, major, dtype
):
    gpu.configure(major=major)
    result = train(root, resume=train(root, steps=2).folder)
    assert error(learned(result), on_cpu) < TOLERANCES[major]
    assert any(each.value < 2**24 for each in overflowing) == (dtype == torch.float16)
    found = {("lora_" in n, p.dtype) for n, p in coterie.load(result.folder).named_parameters()}
    assert found == {(True, torch.float32), (False, dtype)}
    assert {p.dtype for p in coterie.load(result.folder, device="cpu").parameters()} == {
        torch.float32
    }


@pytest.mark.slow
@pytest.mark.parametrize("major", TOLERANCES)
def test_a_split_run_learns_what_the_cpu_learns(
    gpu, root, on_cpu, overflowing, stages_on_gpu, major
):
    gpu.configure(major=major)
    with gpu.count() as counts:
        result = train(root, stages=2)
    assert counts.launches
    assert error(learned(result), on_cpu) < TOLERANCES[major]
    assert bool(stages_on_gpu.counts["discard_gradient"]) == (major == TURING)


def gradient(root, device, **task):
    setup = setup_from_job(job_of(root, **task), device)
    return learner.ModelLearner(setup).gradient(range(4))[1].cpu()


def test_agents_share_unscaled_gradients_that_would_vanish_in_float16(gpu, root, monkeypatch):
    monkeypatch.setattr("coterie.tasks.fine_tuning.count_labels", lambda examples: 10**6)
    expected = gradient(root, "cuda", precision="float32")
    gpu.configure(major=TURING)
    assert error(gradient(root, "cuda"), expected) < 0.01
    monkeypatch.setattr(learner, "LossScale", functools.partial(loss_scale.LossScale, 1.0))
    assert error(gradient(root, "cuda"), expected) > 0.1


def test_a_model_that_overflows_float16_stops_with_a_remedy_that_works(gpu, root, monkeypatch):
    model = tiny_llama.llama(num_hidden_layers=2)
    model.model.embed_tokens.weight.data *= 1e7
    model.save_pretrained(root / "large")
    tiny_llama.tokenizer().save_pretrained(root / "large")
    gpu.configure(major=TURING)
    with pytest.raises((NonFiniteError, JobError), match="COTERIE_PRECISION"):
        gradient(root, "cuda", model="large")
    command = ["chat", str(root / "large"), "w5", "--max-tokens", "2"]
    failed = CliRunner().invoke(app, command)
    assert failed.exit_code
    assert "COTERIE_PRECISION" in failed.output
    monkeypatch.setenv("COTERIE_PRECISION", "bfloat16")
    assert gradient(root, "cuda", model="large").isfinite().all()
    assert CliRunner().invoke(app, command).exit_code == 0


@pytest.mark.slow
@pytest.mark.parametrize(("major", "dtype"), CARDS)
def test_a_pretrained_model_has_the_same_precision_whole_and_split(
    gpu, tmp_path, monkeypatch, major, dtype
):
    gpu.configure(major=major)
    model = coterie.load(generation.saved(tmp_path))
    assert (model.dtype, model.device.type) == (dtype, "cuda")
    greedy = generation.REQUESTS[-1:]
    expected = generation.generate(Engine(tiny("llama"), words()), greedy)
    whole = generation.generate(Engine(model, words()), greedy)
    monkeypatch.setattr(StageContext, "device", property(lambda _: "cuda", lambda *_: None))
    cluster, dtypes = generation.Cluster(tmp_path, "ab"), set()
    hook = torch.nn.modules.module.register_module_forward_hook(
        lambda module, _, output: (
            dtypes.add(output.dtype)
            if isinstance(module, torch.nn.Linear) and output.is_cuda
            else None
        )
    )
    with hook, cluster.running(num_stages=2):
        split = generation.generate(cluster.engine, greedy)
    assert dtypes == {dtype}
    for found in (whole, split):
        assert found[0].logprob == pytest.approx(expected[0].logprob, abs=0.05)


@pytest.mark.slow
def test_the_gpu_that_holds_a_model_once_can_chat_with_its_run_and_evaluate_it(gpu, tmp_path):
    sizes = {"hidden_size": 256, "intermediate_size": 2048, "num_hidden_layers": 4}
    size_mib = tiny_llama.save_llama(tmp_path / "base", **sizes)
    tiny_llama.save_examples(tmp_path / "data.jsonl", 12, 1)
    run = str(train(tmp_path, steps=1).folder)
    for command in (
        ["chat", run, "w5", "--max-tokens", "2"],
        ["evaluate", run, str(tmp_path / "data.jsonl")],
    ):
        gc.collect()
        with gpu.count() as counts:
            result = CliRunner().invoke(app, command)
        assert result.exit_code == 0, result.output
        assert 1 < counts.peak_bytes / 2**20 / size_mib < 1.5
    gpu.configure(mib=int(size_mib / 2))
    result = CliRunner().invoke(app, ["evaluate", run, str(tmp_path / "data.jsonl"), "--json"])
    assert "does not fit into the GPU" in json.loads(result.stdout)["error"]


def test_an_unknown_precision_is_refused(monkeypatch):
    monkeypatch.setenv("COTERIE_PRECISION", "half")
    with pytest.raises(JobError, match="float32, bfloat16 or float16"):
        precision.training_dtype("auto", "cuda")
