"""Pretrained image models and encoders train in 16 bits, with the results of the plain library."""

import copy
import csv
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F

from coterie.config.hub_specs import Seq2SeqSpec
from coterie.config.images_spec import ImagesSpec
from coterie.config.table_spec import TableSpec
from coterie.tasks.building.kinds import build_task
from coterie.tasks.hub.seq2seq import Seq2Seq, pair_losses
from coterie.tasks.text_groups import encode_texts
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.support.emulated_cuda import CARDS
from tests.support.image_jobs import COLOURS, write_images

transformers = pytest.importorskip("transformers")
WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefgh"]
SIZES = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
SIZES |= {"num_hidden_layers": 2, "initializer_range": 0.2}
NO_DROPOUT = ("hidden_dropout_prob", "attention_probs_dropout_prob", "dropout", "attention_dropout")
IMAGE_SIZES = {
    "vit": {**SIZES, "image_size": 16, "patch_size": 4},
    "resnet": {"embedding_size": 8, "hidden_sizes": [16, 16], "depths": [1, 1]},
}
TYPES = {"T4": torch.float16, "4090": torch.bfloat16}
BATCH = [*range(8)]


def text_config(kind):
    options = SIZES | dict.fromkeys((*NO_DROPOUT, "seq_classif_dropout"), 0.0) | {"hidden_dim": 32}
    return transformers.AutoConfig.for_model(kind, vocab_size=len(WORDS), pad_token_id=0, **options)


def spec_of(kind, **keys):
    """Write a tiny model and its data, and return their task."""
    torch.manual_seed(0)
    if kind in IMAGE_SIZES:
        config = transformers.AutoConfig.for_model(kind, **IMAGE_SIZES[kind])
        transformers.AutoModelForImageClassification.from_config(config).save_pretrained(kind)
        write_images("photos", num=8)
        keys = {"pretrained": f"./{kind}", "size": [16, 16], **keys}
        return ImagesSpec(train="photos", classes=[*COLOURS], **keys)
    transformers.BertTokenizer(vocab={w: n for n, w in enumerate(WORDS)}).save_pretrained(kind)
    transformers.AutoModel.from_config(text_config(kind)).save_pretrained(kind)
    texts = [" ".join(WORDS[5 + n * k % 8] for k in range(1 + n * 7 % 29)) for n in range(20)]
    with Path("texts.csv").open("w", newline="") as file:
        csv.writer(file).writerows([("text", "y"), *zip(texts, "ab" * 10, strict=True)])
    columns = [{"name": "text", "type": "text", "max_tokens": 32}]
    keys |= {"pretrained": f"./{kind}", "pretrained_head": True, "classes": ["a", "b"]}
    return TableSpec(train="texts.csv", label="y", columns=columns, **keys)


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def learner_of(spec):
    task = build_task("task", spec, ".")
    learner = ModelLearner(LearnerSetup(task, torch.optim.SGD, device="cuda"))
    *_, head = (each for each in learner.model.modules() if isinstance(each, torch.nn.Linear))
    torch.nn.init.normal_(head.weight, std=0.2)  # A head of zeros would pass on no gradient.
    return learner


def outputs_of(model, kind):
    """Return a list that collects the outputs of a model's layers of one kind."""
    found = []
    for layer in model.modules():
        if isinstance(layer, kind):
            layer.register_forward_hook(lambda _, inputs, output: found.append(output))
    return found


def gradient_of(model):
    return torch.cat([each.grad.flatten() for each in model.parameters()]).cpu()


def plain_pass(model, inputs, labels, dtype):
    """Return the loss and the gradient that transformers computes under autocast."""
    model = copy.deepcopy(getattr(model, "model", model))
    arguments = {"pixel_values": inputs.cuda()}
    if inputs.dim() == 2:
        tokens = inputs[:, -32:].long().cuda()
        arguments = {"input_ids": tokens.clamp(min=0), "attention_mask": (tokens >= 0).long()}
    with torch.autocast("cuda", dtype, enabled=dtype != torch.float32):
        logits = model(**arguments).logits
    loss = F.cross_entropy(logits.float(), labels.cuda())
    (1024 * loss).backward()
    return loss.item(), gradient_of(model) / 1024


@pytest.mark.parametrize("card", TYPES)
@pytest.mark.parametrize("kind", ["vit", "resnet", "bert"])
def test_a_pass_equals_that_of_the_library_within_rounding(gpu, kind, card):
    gpu.configure(**CARDS[card])
    learner = learner_of(spec_of(kind, **{"jitter": 0.0} if kind in IMAGE_SIZES else {}))
    batch = learner.task.fetch(BATCH)
    loss, gradient = plain_pass(learner.model, *batch.data, TYPES[card])
    _, exact = plain_pass(learner.model, *batch.data, torch.float32)
    outputs = outputs_of(learner.model, torch.nn.Linear)
    assert learner.backward(BATCH) == pytest.approx(loss, rel=torch.finfo(TYPES[card]).eps)
    assert {each.dtype for each in outputs} == {TYPES[card]} == {learner.task.dtype}
    assert (gradient_of(learner.model) - exact).norm() < 2 * (gradient - exact).norm()
    outputs.clear()
    learner.score()
    assert {each.dtype for each in outputs} == {torch.float32}


@pytest.mark.parametrize("kind", ["vit", "resnet", "distilbert"])
def test_a_loss_does_not_wait_for_the_gpu(gpu, kind):
    learner = learner_of(spec_of(kind))
    with gpu.count() as counts:
        learner.task.loss(learner.model, learner.fetch(BATCH)).backward()
    assert counts.waits == 0, counts.places


def test_convolutions_get_channels_last_but_their_weights_do_not(gpu):
    learner = learner_of(spec_of("resnet"))
    outputs = outputs_of(learner.model, torch.nn.Conv2d)
    learner.step(BATCH)
    assert outputs
    assert all(each.is_contiguous(memory_format=torch.channels_last) for each in outputs)
    assert all(p.is_contiguous() and p.grad.is_contiguous() for p in learner.model.parameters())


def test_attention_converts_its_input_once(gpu):
    learner = learner_of(spec_of("vit"))
    batch = learner.fetch(BATCH)
    with gpu.count() as plain, torch.autocast("cuda", torch.bfloat16):
        learner.task.criterion(learner.model(batch.data[0]).logits.float(), batch.data[1])
    with gpu.count() as own:
        learner.task.loss(learner.model, batch)
    assert own.launches <= plain.launches - 2 * SIZES["num_hidden_layers"] + 1  # channels last


@pytest.mark.parametrize("keys", [{"precision": "float32"}, {"pretrained": None}])
def test_other_models_and_jobs_keep_float32(gpu, keys):
    learner = learner_of(spec_of("resnet", **keys))
    outputs = outputs_of(learner.model, torch.nn.Conv2d)
    learner.step(BATCH)
    assert {each.dtype for each in outputs} == {torch.float32}


@pytest.mark.parametrize("attention", ["sdpa", pytest.param("eager", marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", ["bert", "distilbert", "roberta", "xlm-roberta"])
@pytest.mark.parametrize(("lengths", "num_slots"), [([13, 3, 9, 6, 1], 32), ([5, 5], 10)])
def test_packed_texts_give_the_results_of_padded_ones(gpu, kind, attention, lengths, num_slots):
    torch.manual_seed(0)
    encoder = transformers.AutoModel.from_config(text_config(kind), attn_implementation=attention)
    encoder.pooler = None
    tokens = torch.randint(5, len(WORDS), (len(lengths), 20))
    tokens[torch.arange(20) >= torch.tensor(lengths)[:, None]] = -1
    weights = torch.randn(len(lengths), SIZES["hidden_size"]).cuda()
    padded = copy.deepcopy(encoder.cuda()).eval()
    outputs = outputs_of(encoder.train(), torch.nn.Linear)
    found, expected = (encode_texts(each, tokens) for each in (encoder, padded))
    assert {each.shape[:2].numel() for each in outputs} == {num_slots}
    torch.testing.assert_close(found, expected)
    ((found + expected) * weights).sum().backward()
    torch.testing.assert_close(gradient_of(encoder), gradient_of(padded), atol=1e-4, rtol=1e-4)


def test_a_packed_step_computes_the_padding_that_it_reports(gpu):
    learner = learner_of(spec_of("bert"))
    outputs = outputs_of(learner.model, torch.nn.Linear)
    learner.step(BATCH)
    ((_, lengths),) = learner.task.text_lengths
    num_computed = outputs[0].shape[:2].numel()
    assert num_computed < len(BATCH) * max(lengths[:8])
    assert learner.padding_fraction([BATCH]) == pytest.approx(1 - sum(lengths[:8]) / num_computed)
    assert learner.excess_cost([range(len(lengths))]) == pytest.approx(0, abs=1e-6)


@pytest.mark.parametrize(("card", "dtype"), [("T4", torch.float32), ("4090", torch.bfloat16)])
def test_an_encoder_decoder_does_not_choose_float16(gpu, monkeypatch, card, dtype):
    gpu.configure(**CARDS[card])
    monkeypatch.setattr(Seq2Seq, "__init__", lambda self, *_: None)
    assert build_task("task", Seq2SeqSpec(pretrained="t5", train="a.csv"), ".").dtype == dtype


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "num_waits"), [("t5", 0), ("mt5", 0), ("bart", 1), ("marian", 1)])
def test_an_encoder_decoder_does_not_wait_for_the_mask_of_its_texts(gpu, kind, num_waits):
    """The decoders of BART and Marian inspect a mask that they create themselves."""
    torch.manual_seed(0)
    options = {"vocab_size": 16, "d_model": 16, "pad_token_id": 0, "decoder_start_token_id": 0}
    options |= dict.fromkeys(("num_layers", "encoder_layers", "decoder_layers"), 1)
    options |= dict.fromkeys(("d_ff", "encoder_ffn_dim", "decoder_ffn_dim"), 16)
    config = transformers.AutoConfig.for_model(kind, init_std=0.5, **options)
    model = transformers.AutoModelForSeq2SeqLM.from_config(config).cuda().eval()
    pairs = [([3, 4, 5], [6, 7]), ([3], [8])]
    with gpu.count() as counts, torch.no_grad():
        (loss,) = pair_losses(model, pairs)
    assert counts.waits <= num_waits, counts.places
    assert loss.item() == pytest.approx(sum(pair_losses(model.cpu(), pairs)).item(), rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("card", TYPES)
@pytest.mark.parametrize("kind", ["vit", "resnet", "bert", "distilbert", "roberta"])
def test_a_steady_step_is_queued_without_a_wait(gpu, kind, card):
    gpu.configure(**CARDS[card])
    task = build_task("task", spec_of(kind), ".")
    setup = LearnerSetup(task, lambda each: torch.optim.Adam(each, fused=True), device="cuda")
    learner = ModelLearner(setup)
    for _ in range(8):
        learner.start_step(BATCH).wait()
    with gpu.count() as counts:
        learner.start_step(BATCH)
    assert counts.waits == 0, counts.places
