"""Generation on a GPU gives the results of the CPU, at the cost of transformers."""

import copy
from dataclasses import replace

import pytest
import tiny_llama
import torch

from coterie.cluster.workers.connected import in_process_agent
from coterie.cluster.workers.worker import StageContext
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.llm.generation import device_attention
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.request import Request, Sampling
from coterie.serving.loading.open import open_model
from coterie.serving.models.model import served_models
from tests.libraries.random_responses import byte_level_tokenizer, is_valid
from tests.libraries.vision_models import VISION_MODELS, picture, save_vision_model
from tests.support.llm import adapters, constraints
from tests.support.llm import split_generation as split
from tests.support.llm.generation import GREEDY, run_together, tiny, with_lora, words
from tests.support.llm.generation_paths import EXPERTS, JAMBA, LOCAL, family, random_tokens, respond
from tests.support.llm.split_generation import _small as _small


def on_gpu(model, **options):
    options = EngineOptions(**{"max_batch_tokens": 23} | options)
    return Engine(copy.deepcopy(model).cuda(), words(), options)


def tokens_of(responses):
    return [[output.token for output in outputs] for outputs in responses]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"top_k": 50, "top_p": 0.9, "repetition_penalty": 1.1}])
def test_decoding_32_sequences_costs_no_more_than_in_transformers(gpu, options):
    model = tiny_llama.llama(vocab_size=152_000, hidden_size=32, num_hidden_layers=28).cuda()
    prompts = [tuple(range(3, 6 + number % 3)) for number in range(32)]
    ids = torch.tensor([(0,) * (5 - len(prompt)) + prompt for prompt in prompts]).cuda()
    settings = {"do_sample": True, "temperature": 0.7, "top_k": 0, "eos_token_id": None} | options
    plain = []
    for num_new in (1, 2):
        with gpu.count() as counts:
            model.generate(ids, attention_mask=ids.ne(0).long(), max_new_tokens=num_new, **settings)
        plain.append(counts.launches)
    engine = Engine(model, tiny_llama.tokenizer())
    for prompt in prompts:
        engine.add(Request(prompt, Sampling(0.7, **options, seed=0), logprobs=20, ignore_eos=True))
    engine.step()
    with gpu.count() as counts:
        assert len(engine.step()) == 32
    assert counts.launches <= plain[1] - plain[0]
    assert counts.to_host_bytes <= 10_000
    assert counts.waits == 1, counts.places
    assert counts.attention == {"fused": 28}


@pytest.mark.parametrize("major", [7, 8])
def test_a_long_prompt_needs_fused_kernels_and_little_memory(gpu, major):
    gpu.configure(major=major)
    model = tiny_llama.llama(hidden_size=16, intermediate_size=16, num_hidden_layers=1).float()
    engine, size = Engine(model.cuda(), tiny_llama.tokenizer()), 6000
    with gpu.count() as counts:
        engine.generate([Request((5,) * size, max_tokens=2)])
    assert set(counts.attention) == {"fused"}
    assert counts.peak_bytes < 6 * device_attention.TILE_TOKENS * size + (2 << 20)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "path"),
    [
        (tiny, "packed"),
        (lambda: tiny("gemma3_text", **LOCAL), "packed"),
        (lambda: tiny("gpt2"), "packed"),
        (lambda: with_lora(tiny()), "packed"),
        (lambda: tiny("mixtral"), "packed"),
        (lambda: tiny("gemma2", **LOCAL, attn_logit_softcapping=50.0), "lockstep"),
        (lambda: tiny("gpt_oss", **LOCAL, **EXPERTS), "lockstep"),
        (lambda: tiny("jamba", **JAMBA, num_experts_per_tok=1), "lockstep"),
    ],
)
def test_each_path_gives_the_log_probabilities_of_the_cpu(gpu, monkeypatch, make, path):
    gpu.configure(no_float64=True)
    monkeypatch.setattr(device_attention, "TILE_TOKENS", 5)
    monkeypatch.setattr(device_attention, "MAX_PADDED_BYTES", 10_000)
    engine = on_gpu(reference := make())
    assert engine.path == path
    prompts = [random_tokens(size, size) for size in (3, 60, 1, 30, 7)]
    respond(engine, reference, prompts, num_tokens=8)
    (outputs,) = respond(engine, reference, [(*prompts[1][:-3], 4, 5)])
    assert outputs[0].num_cached_tokens


def test_a_window_moves_on_and_a_cache_grows(gpu):
    reference = tiny("gemma3_text", **LOCAL)
    respond(on_gpu(reference), reference, [random_tokens(60, 0), (3,)], num_tokens=75)


def test_a_sequence_that_is_not_finite_does_not_spoil_the_others(gpu):
    engine = on_gpu(reference := tiny())
    engine.module.get_input_embeddings().weight.data[31] = torch.nan
    requests = [Request(prompt, GREEDY, 3, ignore_eos=True) for prompt in ((31,) * 9, (3,), (4, 5))]
    (error,), *others = run_together(engine, requests)
    assert "not finite" in str(error)
    assert tokens_of(others) == tokens_of(run_together(Engine(reference, words()), requests[1:]))


@pytest.mark.parametrize("kind", ["llama", "gemma2"])
def test_a_prompt_is_scored_as_on_the_cpu(gpu, kind):
    requests = [Request(random_tokens(n, n), GREEDY, 2, prompt_logprobs=2) for n in (40, 3)]
    engines = on_gpu(tiny(kind)), Engine(tiny(kind), words())
    for found, expected in zip(*(run_together(each, requests) for each in engines), strict=True):
        for one, other in zip(found[0].prompt_logprobs, expected[0].prompt_logprobs, strict=True):
            assert one[:2] == pytest.approx(other[:2], abs=1e-3)
            assert dict(one.top) == pytest.approx(dict(other.top), abs=1e-3)


@pytest.mark.slow
def test_a_constrained_response_is_the_same_alone_together_and_after_a_replay(gpu):
    tokenizer = byte_level_tokenizer()
    engine = Engine(constraints.padded_model(tokenizer).cuda(), tokenizer)
    together = run_together(engine, requests := constraints.requests_for(tokenizer))
    for request, outputs in zip(requests, together, strict=True):
        assert is_valid("".join(each.text for each in outputs), constraints.PERSON)
        tokens = tuple(each.token for each in outputs)
        for num in (0, 9):
            (rest,) = tokens_of(run_together(engine, [replace(request, generated=tokens[:num])]))
            assert tuple(rest) == tokens[num:]


@pytest.mark.parametrize("kind", ["llama", pytest.param("gemma2", marks=pytest.mark.slow)])
def test_each_adapter_responds_as_on_the_cpu(gpu, tmp_path, monkeypatch, kind):
    monkeypatch.setenv("COTERIE_PRECISION", "float32")
    root = adapters.save_all(tmp_path, kind)
    folders = [str(root / name) for name in adapters.NAMES]
    requests = [
        Request(random_tokens(size, 0), GREEDY, 5, logprobs=0, prompt_logprobs=0, adapter=name)
        for size in (20, 3)
        for name in adapters.NAMES
    ]
    responses = []
    for device in ("cuda", "cpu"):
        options = ServeSettings(device=device, runs=root)
        engine = served_models(options.open_models(folders))[-1].engine
        assert next(engine.module.parameters()).device.type == device
        assert engine.shares_passes == (kind == "llama")
        # Later requests read their prompts while earlier ones decode.
        engine._scheduler.max_batch_tokens = 23
        responses.append(run_together(engine, requests))
    for found, expected in zip(*responses, strict=True):
        adapters.check_same(found, expected)


@pytest.mark.parametrize(("major", "dtype"), [(8, torch.bfloat16), (7, torch.float16)])
def test_adapters_share_passes_in_16_bits(gpu, tmp_path, major, dtype):
    gpu.configure(major=major)
    root = adapters.save_all(tmp_path)
    engine = adapters.together(root).engine
    assert (engine.module.dtype, engine.shares_passes) == (dtype, True)
    requests = [Request((3, 4, 5), GREEDY, 3, logprobs=0, adapter=name) for name in adapters.NAMES]
    with gpu.count() as counts:
        together = run_together(engine, requests)
    assert set(counts.attention) == {"fused"}
    alone = [run_together(engine, [each])[0][0].logprob for each in requests]
    assert [outputs[0].logprob for outputs in together] == pytest.approx(alone, abs=0.05)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.slow] * (n > 0))
        for n, name in enumerate(VISION_MODELS)
    ],
)
def test_a_response_to_an_image_is_that_of_the_cpu(gpu, tmp_path, name):
    if name == "mistral3":
        pytest.importorskip("torchvision", reason="its processor needs torchvision")
    folder = save_vision_model(name, tmp_path / "model")
    picture(0).save(tmp_path / "a.png")
    question = {"type": "text", "text": "Who?"}
    responses = []
    for device in ("cuda", "cpu"):
        model = open_model(folder, device=device)
        requests = [
            model.chat_request([{"role": "user", "content": content}], folder=tmp_path)
            for content in ([{"type": "image", "image": "a.png"}, question], [question])
        ]
        requests = [replace(each, sampling=GREEDY, max_tokens=4, logprobs=0) for each in requests]
        responses.append([o for each in run_together(model.engine, requests) for o in each])
    found, expected = ([(o.token, o.logprob) for o in outputs] for outputs in responses)
    assert found == [pytest.approx(each, abs=1e-3) for each in expected]


@pytest.mark.parametrize("kind", ["llama", pytest.param("gemma2", marks=pytest.mark.slow)])
def test_a_split_model_samples_as_a_whole_one_after_losing_its_last_stage(
    gpu, tmp_path, monkeypatch, kind
):
    create = in_process_agent
    monkeypatch.setattr(
        split, "in_process_agent", lambda *given: create(*given, StageContext(device="cuda"))
    )
    tiny(kind).save_pretrained(tmp_path)
    words().save_pretrained(tmp_path)
    expected = split.generate(on_gpu(tiny(kind)))
    with split.Cluster(tmp_path, "abc").running(num_stages=3) as cluster:
        fault = {(cluster.keeper.plan.stages[-1].agent, "forward"): "dies"}
        on_step = split.in_turn((lambda num: num >= 4, lambda: cluster.faults.update(fault)))
        found = split.generate(cluster.engine, on_step=on_step)
        assert len(cluster.keeper.plan.stages) == 2
    assert [each.token for each in found] == [each.token for each in expected]
    assert [o.logprob for o in found] == pytest.approx([o.logprob for o in expected], abs=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qwen3.5", "deepseek-v3"])
def test_current_families_run_in_lockstep(gpu, name):
    reference = family(name)
    respond(on_gpu(reference), reference, [random_tokens(30, 0), (3, 4)])
