"""The CPU's kernels compute what the expanded matrices do, and keep requests apart."""

import os
import subprocess
import sys
from dataclasses import replace

import pytest
import torch
from torch import nn

from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.errors import JobError
from coterie.llm.generation import choose_runner, compiled_blocks
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.linear import FastLinear
from coterie.llm.generation.request import Request, Sampling
from coterie.llm.generation.scheduler import Allocate, Batch, Chunk
from coterie.llm.kernels import block_code, code, packed_matrix, processor, product, program
from coterie.llm.quantization.frozen import frozen_weight
from coterie.llm.quantization.integer_rounding import round_matrix
from coterie.machine.files import mapped_files
from coterie.split.generation.shard_runner import choose_shard_runner
from tests.libraries import families
from tests.support.llm.bits import FAMILIES, WIDE, load, logits
from tests.support.llm.generation import run_together, words
from tests.support.llm.generation_paths import random_tokens, respond
from tests.support.llm.shards import TOKENS, built, saved

GROUPED = WIDE | {"num_attention_heads": 4, "num_key_value_heads": 2, "num_hidden_layers": 2}
LONG = {"max_position_embeddings": 256}
WINDOW = {"sliding_window": 20, "use_sliding_window": True, "max_window_layers": 1}


@pytest.fixture(autouse=True)
def use_kernel(monkeypatch):
    monkeypatch.setenv(product.VARIABLE, "int8")
    return lambda name: monkeypatch.setenv(product.VARIABLE, name)


@pytest.fixture
def new_trials():
    caches = product._problem, product._warn_once, processor.this_processor
    for each in caches:
        each.cache_clear()
    yield
    for each in caches:
        each.cache_clear()


def normal(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(len(shape) + shape[0]))


def packed(*matrices):
    layers = [nn.Linear(1, 1, bias=False) for _ in matrices]
    for layer, matrix in zip(layers, matrices, strict=True):
        layer.weight = frozen_weight([matrix], matrix.shape, torch.empty(0))
    packed_matrix.pack_matrices(layers)
    return layers


def start(model, max_batch_tokens=23, **options):
    return Engine(model, words(), EngineOptions(max_batch_tokens=max_batch_tokens, **options))


def is_compiled(runner):
    return getattr(runner, "compiled", None) is not None


@pytest.mark.parametrize(("bits", "tolerance"), [(4, 0.1), (8, 0.01)])
def test_rounding_keeps_rows_of_any_size(bits, tolerance):
    weight = normal(5, 512) * torch.tensor([[0], [1e-9], [1], [1e6], [1]])
    weight[4] = -3
    assert product.is_close(round_matrix(weight, bits).dense(), weight, tolerance)
    weight[2, 0] = torch.nan
    assert round_matrix(weight, bits).dense()[2, 0].isnan()


@pytest.mark.slow
@pytest.mark.parametrize("has_offsets", [False, True])
@pytest.mark.parametrize("width", [48, 96, 192, 384])
@pytest.mark.parametrize("bits", [4, 8])
def test_a_row_has_the_same_product_beside_any_others(bits, width, has_offsets):
    matrix, rows = round_matrix(normal(301, width), bits), normal(7, width)
    if has_offsets:
        matrix = replace(matrix, scales=-matrix.scales.half(), offsets=matrix.scales.flip(0))
    (layer,) = packed(matrix)
    assert packed_matrix.packed_kernels([layer]) == {"int8"}
    alone = layer(rows[:1])
    assert torch.cat([layer(each) for each in rows.split(3)]).equal(layer(rows))
    assert layer(rows[:3]).equal(layer(rows[:4])[:3])
    assert product.is_close(layer(rows), rows @ matrix.dense().T, 0.02)
    rows[1:] *= 1e6
    rows[2, 5] = torch.nan
    assert layer(rows)[:1].equal(alone)
    assert layer(rows).isnan().all(1).tolist() == [row == 2 for row in range(7)]
    assert layer.weight.dense().equal(matrix.dense())


def test_columns_with_outliers_stay_exact_in_the_cache_and_the_kernels(use_kernel, tmp_path):
    use_kernel("float32")
    _, plain = saved("llama", tmp_path, **GROUPED)
    weight = plain.model.layers[0].mlp.down_proj.weight.detach()
    weight[3, 70], weight[9, 5] = 8, -6
    plain.save_pretrained(tmp_path)
    reference = load(tmp_path)
    (matrix,) = reference.model.layers[0].mlp.down_proj.weight.matrices
    assert matrix.dense()[:, [5, 70]].equal(weight[:, [5, 70]])
    assert (matrix.dense() - weight).abs().max() < 0.06
    assert matrix.rows(torch.tensor([9, 3])).equal(matrix.dense()[[9, 3]])
    torch.testing.assert_close(packed(matrix)[0](normal(1, 96)), normal(1, 96) @ matrix.dense().T)
    engine = start(load(tmp_path))
    assert is_compiled(engine._runner)
    respond(engine, reference, [random_tokens(9, 0)])


@pytest.mark.parametrize("is_tied", [False, True])
def test_embeddings_in_16_bits_are_read_from_a_file(tmp_path, is_tied):
    saved("llama", tmp_path, **GROUPED, tie_word_embeddings=is_tied)
    engine = start(load(tmp_path, 16))
    (table,) = engine.module.get_input_embeddings().weight.matrices
    assert table.values.untyped_storage() in mapped_files._mappings
    respond(engine, load(tmp_path, 16), [random_tokens(9, 0)])


def test_only_a_common_shift_of_rounded_logits_passes_the_check(monkeypatch, tmp_path):
    """Rounded activations shift all logits of GPT-2 together, which changes no probability."""
    saved("llama", tmp_path, **GROUPED)
    replay = choose_runner._replay
    monkeypatch.setattr(choose_runner, "_replay", lambda *given: replay(*given) + 100)
    assert start(load(tmp_path, 8)).path == "packed"
    monkeypatch.setattr(choose_runner, "_replay", lambda *given: replay(*given).roll(1, 1))
    with pytest.raises(JobError, match="cannot reproduce"):
        start(load(tmp_path, 8))


def test_a_matrix_is_packed_without_a_temporary_file(monkeypatch, tmp_path):
    (tmp_path / "file").touch()  # No temporary file can be written below it.
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "file"))
    (layer,) = packed(matrix := round_matrix(normal(31, 64), 8))
    assert product.is_close(layer(normal(3, 64)), normal(3, 64) @ matrix.dense().T, 0.02)
    with pytest.raises(ValueError, match="64 inputs"):
        layer(normal(3, 32))


@pytest.mark.parametrize("missing", ["avx", "avx512vnni", "avx2"])
def test_older_processors_give_the_same_products(missing, new_trials, monkeypatch, caplog):
    features = processor._host_features()
    if not features.get("avx2"):
        pytest.skip("This CPU cannot imitate an older one of the x86 family.")
    matrices = [round_matrix(normal(45, 64), bits) for bits in (8, 4)]
    expected = [layer(normal(15, 64)) for layer in packed(*matrices)]
    removed = ("avx512", "avx10", "avxvnni") if missing == "avx" else missing
    features = {name: has and not name.startswith(removed) for name, has in features.items()}
    monkeypatch.setattr(processor, "_host_features", lambda: features)
    processor.this_processor.cache_clear()
    product._problem.cache_clear()
    for layer, each in zip(packed(*matrices), expected, strict=True):
        assert product.is_close(layer(normal(15, 64)), each, 0.02 if missing == "avx2" else 0)
    assert ("lacks AVX2" in caplog.text) == (missing == "avx2")


def test_a_kernel_that_is_wrong_or_missing_is_not_used(use_kernel, new_trials, monkeypatch, caplog):
    use_kernel("")
    monkeypatch.setitem(product.TOLERANCES, "int8", 1e-6)
    assert product.integer_panels(round_matrix(normal(32, 64), 4)).kernel_name == "float32"
    monkeypatch.setattr(code, "_compiled", lambda *_: __import__("not_installed"))
    (layer,) = packed(matrix := round_matrix(normal(32, 64), 8))
    torch.testing.assert_close(layer(normal(3, 64)), normal(3, 64) @ matrix.dense().T)
    assert "Quantized weights are slow here" in caplog.text
    use_kernel("fastest")
    with pytest.raises(JobError, match="Set it to int8, float32 or portable"):
        packed(matrix)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "changes", "expected"),
    [
        ("llama", GROUPED | {"attention_bias": True, "mlp_bias": True}, (True, "packed")),
        ("qwen3", GROUPED | WINDOW, (True, "packed")),
        ("gpt2", FAMILIES["gpt2"], (False, "packed")),
        ("gpt_oss", FAMILIES["gpt_oss"] | {"num_hidden_layers": 2}, (False, "lockstep")),
    ],
)
def test_models_respond_as_with_expanded_weights(
    family, changes, expected, use_kernel, tmp_path, monkeypatch
):
    use_kernel("float32")
    saved(family, tmp_path, **changes | LONG)
    engine, reference = start(load(tmp_path)), load(tmp_path)
    assert (is_compiled(engine._runner), engine.path) == expected
    prompt = random_tokens(60, 0)
    respond(engine, reference, [prompt], num_tokens=75)
    respond(engine, reference, [(*prompt, 3), random_tokens(1, 1), random_tokens(30, 2)])
    wanted = logits(reference)
    # Nothing is expanded.
    monkeypatch.setattr("coterie.llm.quantization.integer_matrix.slice_length", None)
    torch.testing.assert_close(logits(engine.module), wanted, atol=1e-3, rtol=0)


def with_lora(folder, bits=4):
    import peft

    torch.manual_seed(0)
    config = peft.LoraConfig(r=2, target_modules=["k_proj", "down_proj"], init_lora_weights=False)
    return peft.get_peft_model(load(folder, bits), config).eval()


def test_an_adapter_is_compiled_unless_it_has_diverged(use_kernel, tmp_path):
    use_kernel("float32")
    saved("llama", tmp_path, **GROUPED)
    engine = start(with_lora(tmp_path))
    assert is_compiled(engine._runner)
    respond(engine, with_lora(tmp_path), [random_tokens(9, 0), random_tokens(3, 1)])
    use_kernel("int8")
    diverged = with_lora(tmp_path)
    layer = diverged.get_base_model().model.layers[1].self_attn.k_proj
    layer.lora_B["default"].weight.detach()[0, 0] = torch.nan
    with pytest.raises(JobError, match="finite"):
        start(diverged)


def test_compiled_blocks_follow_an_adapter_that_is_trained(tmp_path):
    saved("llama", tmp_path, **GROUPED)
    model, reference = with_lora(tmp_path, 16), with_lora(tmp_path, 16)
    parameters = [
        p for each in (model, reference) for n, p in each.named_parameters() if "lora_B" in n
    ]
    engine = start(model)
    assert is_compiled(engine._runner)
    respond(engine, reference, [random_tokens(9, 0)])
    for each in parameters:
        each.detach().mul_(-3)
    for each in model.modules():
        if isinstance(each, FastLinear):
            each.read_adapter()
    engine.reset()
    respond(engine, reference, [random_tokens(9, 0)])


@pytest.mark.parametrize("has_openmp", [True, False])
def test_the_number_of_threads_changes_no_bit(has_openmp, tmp_path, monkeypatch):
    saved("llama", tmp_path, **GROUPED | LONG)
    request = Request(random_tokens(50, 0), Sampling(seed=0), 4, logprobs=0, ignore_eos=True)
    expected = run_together(start(load(tmp_path)), [request])
    monkeypatch.setattr(torch, "get_num_threads", lambda: 3)
    if not has_openmp:
        monkeypatch.setattr(program, "_openmp", lambda: None)
    assert run_together(start(load(tmp_path)), [request]) == expected


@pytest.mark.parametrize("bits", [4, 8, 16])
def test_batches_chunks_prefixes_and_drafts_change_no_bit(bits, tmp_path):
    saved("llama", tmp_path, **GROUPED | LONG)
    prompts = [random_tokens(9, 1) * 2, random_tokens(1, 2), random_tokens(31, 0) * 2]
    requests = [
        Request(each, Sampling(seed=0), 40, logprobs=0, ignore_eos=True) for each in prompts
    ]
    plain, busy = start(load(tmp_path, bits), 256, speculates=False), start(load(tmp_path, bits), 7)
    responses = [
        run_together(engine, requests[first:])[-1]
        for engine, first in ((plain, 2), (busy, 0), (busy, 2))
    ]
    assert responses[2][0].num_cached_tokens > 0
    assert len({tuple((o.token, o.logprob) for o in outputs) for outputs in responses}) == 1


def test_compiled_blocks_that_differ_are_not_trusted(use_kernel, tmp_path, monkeypatch):
    use_kernel("float32")
    saved("mistral", tmp_path, **GROUPED | LONG, sliding_window=20)
    monkeypatch.setattr(compiled_blocks._Step, "_normalized", lambda step, *_: step.hidden)
    engine = start(load(tmp_path))
    assert (is_compiled(engine._runner), engine.path) == (False, "packed")
    respond(engine, load(tmp_path), [random_tokens(40, 0)])


@pytest.mark.slow
@pytest.mark.parametrize("change", ["hook", "pre_hook", "method", "model's method"])
@pytest.mark.parametrize(("bits", "name"), [(16, "layers.1"), (4, "layers.1.mlp")])
def test_hooks_and_replaced_methods_are_not_skipped(bits, name, change, tmp_path):
    saved("llama", tmp_path, **GROUPED)
    model, calls = load(tmp_path, bits), []
    part = model.model if change == "model's method" else model.model.get_submodule(name)
    if change.endswith("hook"):
        getattr(part, f"register_forward_{change}")(lambda *_: calls.append(1))
    else:
        original = part.forward
        part.forward = lambda *args, **options: calls.append(1) or original(*args, **options)
    engine = start(model)
    calls.clear()
    run_together(engine, [Request((5, 6), Sampling(seed=0), 1)])
    assert calls


def test_a_damaged_matrix_never_reaches_a_kernel():
    matrix = round_matrix(normal(32, 256), 8)
    with pytest.raises(RuntimeError, match="size"):
        product.integer_panels(replace(matrix, scales=matrix.scales[:9]))
    with pytest.raises(IndexError):
        product.integer_panels(replace(matrix, columns=torch.tensor([256]), outliers=normal(32, 1)))


@pytest.mark.parametrize("sizes", [(64, 32, 5), (7, 64)])
def test_layers_of_any_size_are_joined(sizes):
    weights, rows = [normal(each, 19).bfloat16() for each in sizes], normal(3, 19)
    found = product.float_panels(weights, torch.bfloat16)(rows)
    torch.testing.assert_close(found, rows @ torch.cat(weights).float().T)


def test_16_bit_weights_need_no_llvmlite(new_trials, monkeypatch, tmp_path):
    monkeypatch.setattr(code, "_compiled", lambda *_: __import__("not_installed"))
    saved("llama", tmp_path, **GROUPED)
    engine = start(load(tmp_path, 16))
    assert not is_compiled(engine._runner)
    respond(engine, load(tmp_path, 16), [random_tokens(9, 0)])


def test_the_gate_is_accurate_for_values_of_any_size():
    gates = torch.cat([torch.linspace(-100, 100, 3997), torch.tensor([1e30, -1e30, torch.nan])])
    values, step = torch.ones(1, 4000), program.Program(1)
    step.add(code.compiled(block_code.gate, 4000), 1, {"gates": gates[None], "values": values})
    step.run(1)
    expected = nn.functional.silu(gates.double()).float()
    torch.testing.assert_close(values[0], expected, rtol=5e-7, atol=1e-30, equal_nan=True)


@pytest.mark.parametrize("bits", [4, 16])
def test_shards_compute_what_the_whole_model_does(bits, tmp_path):
    source, _ = saved("llama", tmp_path, **GROUPED | {"num_hidden_layers": 3})
    shards, tokens = built(source, bits=bits, uses_integers=True), tuple(TOKENS.tolist())
    choices = [choose_shard_runner(each, open_weights(source), lambda: 10**9) for each in shards]
    assert [is_compiled(each.runner) for each in choices] == [bool(each.blocks) for each in shards]
    batch = Batch((Allocate(0, len(tokens), 0, 0),), (Chunk(0, 0, tokens, True),))
    whole = start(load(tmp_path, bits))._runner
    with torch.inference_mode():
        hidden = shards[-1].embed(TOKENS, torch.arange(len(tokens)))
        for choice in choices:
            hidden = choice.runner.run(batch, hidden)
            choice.runner.run(batch, torch.zeros_like(hidden))  # It must not overwrite the output.
        assert shards[-1].logits(hidden[:, -1:]).equal(whole.run(batch))


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("name", families.FAMILIES)
def test_rounded_activations_keep_each_family_on_its_path(name, use_kernel, tmp_path, monkeypatch):
    monkeypatch.setattr("coterie.llm.quantization.rounding_plan.MIN_SIDE", 16)
    folder = families.save_family(name, tmp_path / "model", torch.float32)
    fast = start(load(folder))
    use_kernel("portable")
    plain = start(load(folder))
    assert (fast.path, fast.slow_path) == (plain.path, plain.slow_path)


def test_telemetry_is_off_before_the_runtime_loads(tmp_path):
    stand_in = (
        "import os\nseen = os.environ['ORT_DISABLE_TELEMETRY']\ndisable_telemetry_events = int"
    )
    (tmp_path / "onnxruntime.py").write_text(stand_in)
    code = (
        "from coterie.machine.dependencies.onnx_runtime import *; print(import_onnxruntime().seen)"
    )
    variables = {name: each for name, each in os.environ.items() if not name.startswith("ORT_")}
    command = [sys.executable, "-c", code]
    assert subprocess.check_output(command, cwd=tmp_path, env=variables, text=True) == "1\n"


@pytest.mark.parametrize(("forced", "kernel"), [("", "float32"), ("int8", "int8")])
def test_only_a_layer_with_outliers_keeps_its_activations(use_kernel, forced, kernel):
    use_kernel(forced)
    weight_OI = normal(256, 128)
    weight_OI[:, 7] = 1  # As in GPT-2's head, the outlier shifts all outputs together.
    usual_TI = normal(5, 128)
    rows = [usual_TI, usual_TI.index_fill(1, torch.tensor([7]), 300)]
    matrix = round_matrix(weight_OI, 8)
    layers = [nn.Linear(1, 1, bias=False) for _ in rows]
    for layer in layers:
        layer.weight = frozen_weight([matrix], matrix.shape, torch.empty(0))
    packed_matrix.pack_matrices(layers, lambda: [f(x) for f, x in zip(layers, rows, strict=True)])
    assert [packed_matrix.packed_kernels([each]) for each in layers] == [{"int8"}, {kernel}]
    is_exact = torch.allclose(layers[1](rows[1]), rows[1] @ matrix.dense().T, atol=0.01)
    assert is_exact == (kernel == "float32")


def test_an_engine_finds_the_outliers_before_a_head(use_kernel, tmp_path):
    use_kernel("")
    config = families.transformers.GPT2Config(vocab_size=96, n_embd=64, n_layer=1, n_head=2)
    model = families.transformers.GPT2LMHeadModel(config)
    model.transformer.ln_f.bias.data[7] = 300
    model.lm_head.weight.data[:, 7] = 0
    model.save_pretrained(tmp_path)
    start(loaded := load(tmp_path, 8))
    assert packed_matrix.packed_kernels([loaded.lm_head]) == {"float32"}
    assert packed_matrix.packed_kernels(loaded.transformer.h) == {"int8"}


@pytest.mark.slow
def test_shards_keep_their_head_and_layers_with_outliers_accurate(use_kernel, tmp_path):
    use_kernel("")
    _, model = saved("llama", tmp_path, **GROUPED | {"num_hidden_layers": 3})
    block = model.model.layers[1]
    block.input_layernorm.weight.data[7] = 1000
    block.self_attn.v_proj.weight.data[:, 7] = 0
    model.save_pretrained(tmp_path / "outliers")
    source = ModelSource.named(tmp_path / "outliers")
    shards = built(source, bits=8, uses_integers=True)
    for shard in shards:
        choose_shard_runner(shard, open_weights(source), lambda: 0)
    layers = [block.self_attn.v_proj for shard in shards for block in shard.blocks]
    kernels = [packed_matrix.packed_kernels([each]) for each in (*layers, shards[-1].model.lm_head)]
    assert kernels == [{"int8"}, {"float32"}, {"int8"}, {"float32"}]
