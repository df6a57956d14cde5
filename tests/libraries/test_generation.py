"""The generation engine against transformers, on tiny random models."""

import json
import threading
from dataclasses import replace

import pytest
import torch

from coterie.data.pretrained import model_files
from coterie.errors import JobError
from coterie.llm.generation import linear, packed_runner, whole_model
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.request import ContextExceeded, GenerationError, Request, Sampling
from coterie.llm.generation.text import TextStream, token_bytes
from coterie.llm.generation.whole_model import UnsupportedModel
from coterie.serving.loading.load_engine import load_engine
from tests.support.llm.generation import (
    GREEDY,
    peft,
    run_together,
    tiny,
    tokenizers,
    transformers,
    with_lora,
    words,
    wrapped,
)

PACKED = [
    *("cohere", "gemma", "gemma3_text", "gpt2", "gpt_neox", "granite", "llama", "mistral"),
    *("mixtral", "olmo2", "phi", "phi3", "qwen2", "qwen3", "qwen3_moe", "smollm3", "starcoder2"),
]


def check_against(reference, engine):
    """Compare log-probabilities under chunking, batching and prefix reuse with one plain call."""
    shared = torch.randint(1, 32, (18,), generator=torch.Generator().manual_seed(1)).tolist()
    prompts = [(*shared, 1, 2), (3, 4), (*shared, 5)]
    requests = [Request(p, Sampling(seed=0), 4, logprobs=0, ignore_eos=True) for p in prompts]
    responses = run_together(engine, requests)
    for prompt, outputs in zip(prompts, responses, strict=True):
        tokens = [output.token for output in outputs]
        ids = torch.tensor([[*prompt, *tokens]])
        with torch.no_grad():
            logits = reference(input_ids=ids, attention_mask=torch.ones_like(ids)).logits
        expected = logits[0, -5:-1].log_softmax(-1)[range(4), tokens].tolist()
        assert [output.logprob for output in outputs] == pytest.approx(expected, abs=2e-4)


def small_engine(model):
    return Engine(model, words(), EngineOptions(max_batch_tokens=9))


@pytest.mark.slow
@pytest.mark.parametrize("kind", PACKED)
def test_the_fast_path_equals_the_plain_model(kind):
    engine = small_engine(tiny(kind))
    assert engine.path == "packed"
    check_against(tiny(kind), engine)


@pytest.mark.parametrize("kind", ["bloom", "gemma2", "mamba"])
def test_other_architectures_run_in_lockstep(kind):
    engine = small_engine(tiny(kind))
    assert engine.path == "lockstep"
    check_against(tiny(kind), engine)


def test_a_fast_path_that_disagrees_with_the_model_is_not_used(monkeypatch):
    monkeypatch.setattr(packed_runner._CachedChunk, "_mask", lambda *arguments: None)
    engine = small_engine(tiny())
    assert engine.path == "lockstep"
    check_against(tiny(), engine)


def test_a_model_that_generates_in_its_own_way_is_refused():
    config = transformers.XLNetConfig(vocab_size=32, d_model=8, n_layer=1, n_head=2, d_inner=8)
    with pytest.raises(UnsupportedModel, match="XLNetLMHeadModel"):
        Engine(transformers.XLNetLMHeadModel(config), words())


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("qwen2", {"use_rslora": True}),
        ("gpt2", {"fan_in_fan_out": True}),
        ("llama", {"target_modules": ["v_proj", "lm_head"]}),
        ("llama", {"use_dora": True}),
        ("llama", {"modules_to_save": ["input_layernorm"]}),
    ],
)
def test_lora_adapters_take_the_fast_path(kind, options):
    engine = small_engine(with_lora(tiny(kind), **options))
    assert engine.path == "packed"
    check_against(with_lora(tiny(kind), **options), engine)


@pytest.mark.parametrize("changes", [{"mlp_bias": True}, {"hidden_act": "gelu"}])
def test_unusual_blocks_keep_their_own_code(changes):
    engine = small_engine(tiny(**changes))
    assert engine.path == "packed"
    check_against(tiny(**changes), engine)


def test_prompt_tuning_is_not_ignored():
    config = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3)
    engine = small_engine(peft.get_peft_model(tiny(), config))
    assert engine.path == "uncached"
    check_against(peft.get_peft_model(tiny(), config), engine)


def test_only_weights_that_fit_into_16_bits_are_packed():
    if not linear.can_pack():
        pytest.skip("this build of torch has no float16 kernel")
    model = tiny()
    model.lm_head.weight.data += 1e-5
    Engine(model, words())
    layers = [part for part in model.modules() if isinstance(part, linear.FastLinear)]
    assert [layer.is_packed for layer in layers] == [True] * 8 + [False]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_the_engine_works_without_the_float16_kernel(monkeypatch, dtype):
    monkeypatch.setattr(linear, "float16_product", lambda weight: None)
    monkeypatch.setattr("coterie.llm.quantization.frozen.CPU_SLICE_VALUES", 500)
    monkeypatch.setattr("coterie.llm.quantization.frozen._scratch", threading.local())
    monkeypatch.setattr("coterie.llm.generation.slow_weights.MIN_WARNED_VALUES", 0)
    engine = small_engine(tiny().to(dtype))
    check_against(tiny().to(dtype).float(), engine)
    assert "--upgrade llvmlite" in engine.slow_path


@pytest.mark.parametrize(
    ("exact_in", "held_in", "value_bytes"),
    [
        (torch.bfloat16, torch.bfloat16, 2),
        (torch.float16, torch.float32, 2),
        (torch.float32, torch.float32, 4),
    ],
)
def test_weights_keep_their_size_without_the_float16_kernel(
    monkeypatch, exact_in, held_in, value_bytes
):
    monkeypatch.setattr(linear, "float16_product", lambda weight: None)
    with torch.profiler.profile(profile_memory=True) as profile:
        layer = linear.FastLinear(
            [
                linear.LinearWeights.plain(torch.randn(300, 64).to(exact_in).to(held_in), None)
                for _ in range(2)
            ]
        )
    kept_bytes = sum(each.self_cpu_memory_usage for each in profile.events())
    assert 1 <= kept_bytes / (value_bytes * layer.num_weights) <= 1.1


def test_bfloat16_is_kept_only_if_memory_is_short(monkeypatch):
    assert Engine(tiny().bfloat16(), words()).module.dtype == torch.float32
    monkeypatch.setattr(whole_model, "free_bytes", lambda device: 0)
    monkeypatch.setattr("coterie.llm.generation.slow_weights.MIN_WARNED_VALUES", 0)
    engine = Engine(tiny().bfloat16(), words())
    assert (engine.module.dtype, engine.path) == (torch.bfloat16, "packed")
    assert "Free some memory" in engine.slow_path


def test_the_module_still_computes_padded_batches():
    ids, mask = torch.tensor([[0, 0, 3, 4], [5, 6, 7, 8]]), torch.tensor([[0, 0, 1, 1], [1] * 4])
    with torch.inference_mode():
        found, expected = (m(ids, mask).logits for m in (Engine(tiny(), words()).module, tiny()))
    assert torch.allclose(found[:, 2:], expected[:, 2:], atol=1e-4)


def test_a_response_is_the_same_alone_under_memory_pressure_and_after_an_interruption():
    engine = Engine(tiny(), words(), EngineOptions(cache_bytes=256 * 256))
    requests = [
        Request((seed,) * 122, Sampling(seed=seed, frequency_penalty=1), 12, ignore_eos=True)
        for seed in (1, 2)
    ]
    together = [[(o.token, o.text) for o in each] for each in run_together(engine, requests)]
    assert [(o.token, o.text) for o in engine.stream(requests[1])] == together[1]
    continued = replace(requests[0], generated=tuple(token for token, _ in together[0][:5]))
    assert [(o.token, o.text) for o in engine.stream(continued)] == together[0][5:]


def test_responses_end_at_the_end_token_a_stop_string_or_the_context():
    engine = Engine(tiny(max_position_embeddings=12), words())

    def response(token, **fields):
        sampling = replace(GREEDY, logit_bias=((token, 100),))
        outputs = list(engine.stream(Request((1,) * 9, sampling, **fields)))
        return "".join(output.text for output in outputs), [o.finish_reason for o in outputs]

    assert response(0) == ("", ["stop"])
    assert response(7, stop=("7 w",)) == (" w", [None, "stop"])
    assert response(7, stop=("w7!",), max_tokens=1) == (" w7", ["length"])
    assert response(7, max_tokens=50) == (" w7 w7 w7", [None, None, "length"])
    with pytest.raises(ContextExceeded):
        engine.generate([Request((1,)), Request((1,) * 12)])
    assert engine.num_requests == 0


def test_the_context_ends_where_longrope_would_switch_frequencies():
    rope = {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [4.0] * 4}
    model = tiny("phi3", rope_parameters=rope, original_max_position_embeddings=50)
    assert Engine(model, words()).limits.context_tokens == 50


def test_a_failure_ends_only_the_requests_that_it_concerns():
    engine = Engine(model := tiny(), words(), EngineOptions(max_running=2))
    requests = [Request((token,), GREEDY, 1) for token in (1, 2, 3)]
    hook = model.model.layers[1].register_forward_pre_hook(lambda *arguments: 1 / 0)
    numbers = [engine.add(request) for request in requests]
    assert [type(output) for _, output in engine.step()] == [GenerationError] * 2
    hook.remove()
    model.get_input_embeddings().weight.data[1] = torch.nan
    broken = engine.add(requests[0])
    outputs = dict(engine.step())
    assert outputs[numbers[2]].finish_reason is not None
    assert "not finite" in str(outputs[broken])


def byte_level():
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    core = tokenizers.Tokenizer(tokenizers.models.BPE({c: n for n, c in enumerate(alphabet)}, []))
    core.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = tokenizers.decoders.ByteLevel()
    return wrapped(core)


def sentence_piece():
    pieces = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), "▁", "a", "▁a"]
    return transformers.LlamaTokenizer({p: n for n, p in enumerate(pieces)}, [("▁", "a")])


@pytest.mark.parametrize("make", [byte_level, sentence_piece])
def test_streamed_text_has_whole_characters_and_continues_from_any_token(make):
    tokenizer, text = make(), " a  é🙂 a <e <en . <end> a"
    prompt = tuple(tokenizer.encode("a 日", add_special_tokens=False))
    tokens = tokenizer.encode(f"a 日{text}", add_special_tokens=False)[len(prompt) :]
    assert b"".join(token_bytes(tokenizer, token) for token in tokens) == text.encode()

    def pieces(num_known):
        request = Request(prompt, stop=("<end>",), generated=tuple(tokens[:num_known]))
        stream = TextStream(tokenizer, request)
        return [*(stream.add(token) for token in tokens[num_known:]), stream.finish()]

    assert "".join(pieces(0)) == " a  é🙂 a <e <en . "
    assert all(pieces(known) == pieces(0)[known:] for known in range(len(tokens)))


@pytest.fixture
def adapter(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny().bfloat16().save_pretrained("base")
    words().save_pretrained("base")
    model = with_lora(transformers.AutoModelForCausalLM.from_pretrained("base", dtype="float32"))
    model.save_pretrained("tuned")
    return model


def test_an_adapter_folder_opens_from_anywhere_with_the_tokenizer_of_its_base(adapter, monkeypatch):
    monkeypatch.chdir("tuned")
    check_against(adapter, load_engine(".", options=EngineOptions(max_batch_tokens=9)))


def test_an_adapter_that_does_not_fit_its_base_is_refused(adapter):
    tiny(num_hidden_layers=1).save_pretrained("base")
    with pytest.raises(JobError, match="does not fit its base model"):
        load_engine("tuned")


def test_hub_names_are_downloaded_at_the_adapter_s_revision(adapter, tmp_path, monkeypatch):
    folders = {("org/tuned", None): "tuned", ("org/base", "abc"): "base"}
    monkeypatch.setattr(
        "coterie.data.pretrained.model_files.complete_snapshot",
        lambda name, revision, *wanted: tmp_path / folders.pop((name, revision)),
    )
    file = tmp_path / "tuned/adapter_config.json"
    named = {"base_model_name_or_path": "org/base", "revision": "abc"}
    file.write_text(json.dumps(json.loads(file.read_text()) | named))
    assert load_engine("org/tuned").path == "packed"
    assert not folders
    model_files.download.cache_clear()
    with pytest.raises(JobError, match="neither a run folder"):
        load_engine("runs/none")
