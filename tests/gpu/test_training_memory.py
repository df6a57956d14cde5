"""Fine-tuning keeps few logits, uses fused attention, follows its plan, and survives a shortage."""

import gc
import json
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import tiny_llama
import torch
import transformers
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import TensorDataset
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config.language_model import LanguageModelSpec, LoraSpec
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.llm.generation.engine import Engine
from coterie.llm.generation.request import Request
from coterie.llm.models.model import load_compact_base
from coterie.llm.models.size import model_size
from coterie.llm.quantization.quantized_matrix import ScaledCodes
from coterie.llm.training import loss
from coterie.llm.training.attention import enable_packing
from coterie.llm.training.row_limiter import RECOMPUTING, RowLimiter
from coterie.llm.training.step_memory import RowLimits, Shards, StageMode, gpu_training_bytes
from coterie.machine.compute.less_memory import SampleTooLarge
from coterie.machine.compute.memory_limit import share_bytes
from coterie.model_split import Shard, Training
from coterie.split.planning.memory import fits_whole
from coterie.split.shards.causal_lm import ShardOptions, build_shard
from coterie.tasks.fine_tuning import LanguageModel
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.remarks import Remarks

MIB = 2**20
DEEP = {"hidden_size": 128, "intermediate_size": 448, "num_hidden_layers": 6}
WORDY = {"vocab_size": 50_000, "hidden_size": 32, "num_hidden_layers": 2}
WIDE = {"hidden_size": 256, "intermediate_size": 896, "num_hidden_layers": 4}


def examples(*lengths):
    rows = [np.random.default_rng(n).integers(3, 500, n + 1) for n in lengths]
    return [{"input_ids": ids, "labels": ids} for ids in rows]


@pytest.fixture(autouse=True)
def _without_compiler():
    with torch.compiler.set_stance("force_eager"):  # bitsandbytes compiles its portable kernels.
        yield


def slow_except(names, *fast):
    return [pytest.param(each, marks=[] if each in fast else [pytest.mark.slow]) for each in names]


def allocated_bytes():
    gc.collect()
    return torch.cuda.memory_allocated()


def fine_tuner(folder, sizes, num_tokens, **options):
    tiny_llama.save_llama(folder / "base", **sizes)
    tiny_llama.save_examples(folder / "data.jsonl", 8, num_tokens - 2)
    spec = LanguageModelSpec(model="base", train="data.jsonl", validation=0, max_length=4096)
    task = LanguageModel("tuned", spec.model_copy(update=options), str(folder))
    return ModelLearner(LearnerSetup(task, partial(torch.optim.AdamW, fused=True), device="cuda"))


class MetaPeak(TorchDispatchMode):
    """Counts the storages that operators return, without allocating them."""

    def __init__(self):
        super().__init__()
        self.live, self.peak_bytes = {}, 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        from torch.multiprocessing.reductions import StorageWeakRef

        result = func(*args, **(kwargs or {}))
        self.live = {key: each for key, each in self.live.items() if not key.expired()}
        for each in result if isinstance(result, tuple | list) else [result]:
            if isinstance(each, torch.Tensor) and each.is_meta:
                self.live[StorageWeakRef(each.untyped_storage())] = each.untyped_storage().nbytes()
        # The kernel of `log_softmax` first converts its input.
        hidden_bytes = result.nbytes if "log_softmax" in str(func) and args[2] else 0
        self.peak_bytes = max(self.peak_bytes, sum(self.live.values()) + hidden_bytes)
        return result


@pytest.mark.slow
@pytest.mark.parametrize("trains_head", [False, True])
def test_the_logits_of_32000_tokens_take_less_than_a_gigabyte(trains_head, monkeypatch):
    sizes = {"vocab_size": 152_000, "hidden_size": 8, "num_hidden_layers": 1, "head_dim": 8}
    with torch.device("meta"):
        config = transformers.Gemma2Config(**sizes, intermediate_size=8)  # It caps its logits.
        model = transformers.Gemma2ForCausalLM(config).bfloat16()
    model.lm_head.requires_grad_(trains_head)
    model.model.layers[0].forward = lambda hidden, **_: 2 * hidden.requires_grad_()
    model.config._attn_implementation = "without masks"
    limiter = RowLimiter()
    limiter.limits = RowLimits(0, 32_000)
    monkeypatch.setattr(loss, "autocast", lambda *_: torch.enable_grad())  # Meta tensors have none.
    with MetaPeak() as counted:
        for part in loss.summed_losses(model, examples(32_000), torch.bfloat16, limiter=limiter):
            part.backward()
    assert 10**8 < counted.peak_bytes <= 10**9


@pytest.mark.parametrize(
    ("major", "dtype"), [(8, torch.float32), (8, torch.bfloat16), (7, torch.float16)]
)
@pytest.mark.parametrize("family", ["llama", "mistral", "lfm2"])
def test_attention_is_fused(gpu, family, major, dtype):
    gpu.configure(major=major)
    own = {"mistral": {"sliding_window": 8}, "lfm2": {"layer_types": ["conv", "full_attention"]}}
    sizes = tiny_llama.SIZES | {"num_hidden_layers": 2} | own.get(family, {})
    config = transformers.AutoConfig.for_model(family, **sizes)
    model = transformers.AutoModelForCausalLM.from_config(config).to("cuda", dtype)
    enable_packing(model)
    with gpu.count() as counts:
        sum(loss.summed_losses(model, examples(20, 5), dtype)).backward()
    assert set(counts.attention) == {"fused"}


def test_the_mask_of_a_window_does_not_grow_with_the_square_of_a_row(gpu):
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "vocab_size": 500}
    sizes |= {"head_dim": 4}  # The fused kernel takes no smaller heads.
    config = transformers.MistralConfig(**tiny_llama.SIZES | sizes, sliding_window=16)
    model = transformers.MistralForCausalLM(config).cuda()
    enable_packing(model)
    limiter = RowLimiter()
    limiter.limits = RowLimits(8192, 8192, max_chunk_tokens=512)
    for rows, max_mib in (examples(*[64] * 128), 16), (examples(8192), 48):
        with gpu.count() as counts:
            next(loss.summed_losses(model, rows, limiter=limiter)).backward()
        assert counts.peak_bytes < max_mib * MIB  # The whole mask would take 64 + 256 MiB.


SHAPES = {  # sizes, tokens of an example, whether it recomputes, and options of the task
    "vocabulary": (WORDY, 1024, False, {}),
    "vocabulary-full": (WORDY, 400, False, {"lora": None, "precision": "float32"}),
    "long": (DEEP, 512, False, {}),
    "long-recomputed": (DEEP, 512, True, {}),
    "float32": (DEEP, 256, False, {"precision": "float32"}),
    "full": (DEEP, 256, False, {"lora": None}),
    "full-recomputed": (DEEP, 768, True, {"lora": None}),
    "full-wide": (WIDE, 32, False, {"lora": None}),
}


@pytest.mark.parametrize("shape", slow_except(SHAPES, "float32", "full-wide"))
def test_a_whole_model_takes_the_predicted_memory(gpu, tmp_path, shape):
    sizes, num_tokens, recomputes, options = SHAPES[shape]
    before_bytes = allocated_bytes()
    learner = fine_tuner(tmp_path, sizes, num_tokens, **options)
    task = learner.task
    num_tokens = task.sample_costs[0] - 1
    task.limiter.limits = RowLimits(num_tokens, 0 if recomputes else num_tokens)
    learner.step([0])
    with gpu.count():
        learner.step([0, 1])
    counted_bytes = torch.cuda.max_memory_allocated() - before_bytes
    size = model_size(ModelSource.of(task.spec, task.root), task.spec.lora)
    work = Training(2 * num_tokens, num_tokens, 2, trains_all=task.spec.lora is None)
    mode = StageMode(32, recomputes, num_tokens, gpu_bits=8 * task.dtype.itemsize)
    predicted_bytes = gpu_training_bytes(Shards(size, True), work, mode)[0, -1]
    assert predicted_bytes == pytest.approx(counted_bytes, rel=0.15)


STAGES = {  # sizes, shard, bits or None for full training, and how it runs
    "4-bits": (WIDE, Shard(0, 4, True), 4, StageMode(4, True, 64)),
    "first": (DEEP, Shard(0, 3, False), 16, StageMode(16, False, 256, 3)),
    "first-recomputed": (DEEP, Shard(0, 3, False), 16, StageMode(16, True, 256, 3)),
    "first-full": (DEEP, Shard(0, 3, False), None, StageMode(32, False, 256, 3)),
    "last": (WORDY, Shard(1, 2, True), 16, StageMode(16, False, 1024)),
    "last-full": (WORDY, Shard(1, 2, True), None, StageMode(32, False, 1400)),
}


@pytest.mark.slow
@pytest.mark.parametrize("shape", STAGES)
def test_a_stage_takes_the_predicted_memory(gpu, tmp_path, shape):
    sizes, place, bits, mode = STAGES[shape]
    tiny_llama.save_llama(tmp_path, **sizes)
    source, lora = ModelSource.named(str(tmp_path)), bits and LoraSpec()
    options = ShardOptions(bits or 32, lora, not bits, 0, "cuda", torch.bfloat16)
    before_bytes = allocated_bytes()
    shard = build_shard(source, place, open_weights(source), options)
    optimizer = torch.optim.AdamW(shard.trained_parameters().values(), fused=True)
    positions = torch.arange(mode.num_tokens)

    def forward():
        hidden = shard.random_input(mode.num_tokens).requires_grad_()
        hidden = shard.run_blocks(hidden, positions, recomputes=mode.recomputes)
        return shard.summed_loss(hidden, positions, positions % 500) if place.has_ends else hidden

    for num_rounds in (1, 2):
        with gpu.count():
            for _ in range(num_rounds):
                in_flight = [forward() for _ in range(mode.num_in_flight)]
                while in_flight:
                    in_flight.pop(0).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    counted_bytes = torch.cuda.max_memory_allocated() - before_bytes
    work = Training(8 * mode.num_tokens, mode.num_tokens, 8, trains_all=not bits)
    shards = Shards(model_size(source, lora), place.has_ends)
    predicted_SS = gpu_training_bytes(shards, work, replace(mode, gpu_bits=16))
    assert predicted_SS[place.start, place.stop] == pytest.approx(counted_bytes, rel=0.15)


def leave_free(gpu, mib):
    gpu.configure(mib=allocated_bytes() // MIB + 1 + mib)


@pytest.mark.slow
def test_fine_tuning_repeats_a_step_with_less_memory_until_one_example_is_too_long(gpu, tmp_path):
    learner = fine_tuner(tmp_path, DEEP, 128, precision="float32")
    task, remarks, indices = learner.task, Remarks(learner), range(8)
    task.limiter.limits = RowLimits(2048, 2048)
    expected, score = learner.gradient(indices), learner.score()
    leave_free(gpu, 6)
    torch.testing.assert_close(learner.gradient(indices), expected, rtol=1e-4, atol=1e-6)
    first, *others = remarks.new_remarks()[-len(task.limiter.warnings) :]
    assert first == RECOMPUTING
    assert "micro-batches have at most" in others[-1]
    task.limiter.limits = RowLimits(2048, 2048)
    leave_free(gpu, 2)
    assert learner.score() == pytest.approx(score)
    learner.optimizer.zero_grad()
    leave_free(gpu, 0)
    with pytest.raises(SampleTooLarge, match=r"One example of \d+ tokens .* --max-length"):
        learner.gradient(indices)


def test_a_repeated_step_draws_the_same_dropout(gpu, tmp_path):
    learner = fine_tuner(tmp_path, DEEP, 256, precision="float32", lora=LoraSpec(dropout=0.3))
    learner.task.limiter.limits, draws = RowLimits(2048, 2048), learner.random_state.state()
    expected = learner.gradient([0, 1])
    learner.random_state.restore(draws)
    leave_free(gpu, 16)
    torch.testing.assert_close(learner.gradient([0, 1]), expected)
    assert learner.task.limiter.warnings == [RECOMPUTING]


class Centred(nn.Module):
    def forward(self, inputs):
        return inputs - inputs.mean(0)


def classifier(middle, criterion):
    data = TensorDataset(torch.randn(1000, 8), torch.arange(1000) % 3)
    model = nn.Sequential(nn.Linear(8, 2048), middle, nn.Tanh(), nn.Linear(2048, 3))
    task = Supervised("wide", model, data, data, criterion)
    return ModelLearner(LearnerSetup(task, torch.optim.SGD, device="cuda"))


def test_a_supervised_task_divides_a_batch_that_does_not_fit(gpu):
    learner = classifier(nn.Identity(), nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 5.0])))
    expected = learner.gradient(range(1000))
    leave_free(gpu, 4)
    torch.testing.assert_close(learner.gradient(range(1000)), expected)
    assert "in micro-batches of at most" in Remarks(learner).new_remarks()[-1]


@pytest.mark.parametrize(
    ("middle", "criterion"),
    [
        (nn.BatchNorm1d(2048), nn.CrossEntropyLoss()),
        (Centred(), nn.CrossEntropyLoss()),
        (nn.Identity(), lambda outputs, _: outputs.std()),
    ],
)
def test_a_batch_whose_samples_may_interact_is_not_divided(gpu, middle, criterion):
    learner = classifier(middle, criterion)
    leave_free(gpu, 4)
    with pytest.raises(torch.OutOfMemoryError):
        learner.gradient(range(1000))


def test_an_evaluation_repeats_a_batch_that_does_not_fit(gpu):
    learner = classifier(nn.Identity(), nn.CrossEntropyLoss())
    expected = learner.score()
    leave_free(gpu, 1)
    assert learner.score() == pytest.approx(expected)


def smallest_card_mib(folder, length):
    size = model_size(ModelSource.named(str(folder)), LoraSpec())
    work = Training(8 * length, length, 8)
    fits = lambda mib: fits_whole(size, work, share_bytes(None, mib * MIB, 1), 16)  # noqa: E731
    return next(filter(fits, range(1, 1024)))


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["deep", "wordy"])
def test_finetune_runs_as_planned_on_the_smallest_card(gpu, tmp_path, monkeypatch, shape):
    monkeypatch.chdir(tmp_path)
    tiny_llama.save_llama("base", **{"deep": WIDE, "wordy": WORDY}[shape])
    tiny_llama.save_examples("data.jsonl", 9, 130)
    before_bytes = allocated_bytes()
    mib = smallest_card_mib("base", 128) + before_bytes // MIB
    words = f"plan --model base --tokens 128 --batch 2 --memory {share_bytes(None, mib * MIB, 1)}"
    plan = CliRunner().invoke(app, [*words.split(), "--json"], catch_exceptions=False)
    gpu.configure(mib=mib)
    words = "finetune base data.jsonl --steps 2 --max-length 128 --batch 2"
    with gpu.count() as counts:
        result = CliRunner().invoke(app, words.split(), catch_exceptions=False)
    assert result.exit_code == 0, (result.output, result.exception)
    assert "ran out" not in result.output
    assert "stage" not in result.output
    [[stage]] = json.loads(plan.stdout)["pipelines"]
    assert stage["peak_bytes"] == pytest.approx(counts.peak_bytes, rel=0.15)


@pytest.mark.slow
def test_a_run_in_4_bits_opens_in_4_bits(gpu, tmp_path):
    mib = tiny_llama.save_llama(tmp_path / "base", **WIDE | {"num_hidden_layers": 2})
    spec = LanguageModelSpec(model="base", train="none", bits=4)
    before_bytes = allocated_bytes()
    model = load_compact_base(spec, tmp_path, torch.bfloat16, "cuda")
    assert allocated_bytes() - before_bytes < 0.5 * mib * MIB
    source = ModelSource.named(str(tmp_path / "base"))
    options = ShardOptions(4, device="cuda", dtype=torch.bfloat16)
    shard = build_shard(source, Shard(0, 2, True), open_weights(source), options)
    tokens, positions = torch.arange(5, 9).cuda(), torch.arange(4)
    expected = shard.logits(shard.run_blocks(shard.embed(tokens, positions), positions))
    torch.testing.assert_close(model(tokens[None]).logits, expected, rtol=0.02, atol=0.02)
    outputs = Engine(model, tiny_llama.tokenizer()).stream(Request((5, 6, 7, 8), max_tokens=2))
    assert [*outputs][-1].finish_reason


@pytest.mark.parametrize("values_per_byte", [1, 2])
def test_a_quantized_checkpoint_expands_without_float32_values(gpu, values_per_byte):
    codes = torch.randint(256, (256, 512 // values_per_byte), dtype=torch.uint8)
    table, scales = torch.randn(256, values_per_byte), torch.rand(256, 8)
    matrix = ScaledCodes(codes, table, scales, (1, 64), 1 / 127).to(torch.device("cuda"))
    with gpu.count() as counts:
        (found,) = matrix.slices(torch.bfloat16)
    assert counts.peak_bytes < 1.1 * (found.nbytes + 4 * codes.numel())  # with 32-bit indices
    (expected,) = matrix.slices(torch.float32)
    torch.testing.assert_close(found.float(), expected, rtol=2**-7, atol=0)
