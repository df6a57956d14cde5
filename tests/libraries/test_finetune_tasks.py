"""`finetune` trains a model for what it is for, and the result reproduces the printed score."""

from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.config.hub_specs import Seq2SeqSpec
from coterie.config.job import load_job
from coterie.errors import JobError
from coterie.launch.jobs.model_kind import find_kind
from coterie.tasks.building.kinds import build_task
from coterie.tasks.hub import padding
from coterie.tasks.sharing.codec import decode, encode
from coterie.training.job_setup import setup_from_job
from coterie.types import Batch
from tests.libraries.task_models import SIZES, TEXTS, bert, t5, yolos
from tests.libraries.tiny_models import save_with_words, transformers
from tests.support.delivered import spoil_delivered_models
from tests.support.llm.finetuning import finetune
from tests.support.simulate import simulate
from tests.support.simulated_jobs import world

pd = pytest.importorskip("pandas")
LABELS = [" ".join(["w4"] * (1 + n % 3)) for n in range(24)]


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    pd.DataFrame({"原文": TEXTS, "label": LABELS}).to_csv("rows.csv", index=False)


def train(arguments):
    """Train, resume and export, and return the scores of the last weights."""
    for options in (["--steps=1"], ["--steps=2", "--resume"]):
        summary, screen = finetune("--agents=1", "--name=run", *options, arguments=arguments)
        assert "error" not in summary, screen
    assert (summary["steps"], Path(summary["folder"]).name) == (2, "run")
    result = CliRunner().invoke(app, "export run --to huggingface --step latest --out out")
    assert result.exit_code == 0, result.output
    return summary["metrics"]


def written_job(arguments):
    return load_job(finetune("--dry-run", arguments=arguments)[0]["job"])


@pytest.mark.slow
@pytest.mark.parametrize("labels", [LABELS, np.linspace(100, 200, 24)], ids=["classes", "numbers"])
def test_an_encoder_becomes_a_classifier_of_transformers(labels):
    bert()
    pd.DataFrame({"text": TEXTS, "label": labels, "leak": labels}).to_csv("rows.csv", index=False)
    options = " --objective classification" * (labels is LABELS)
    scores = train(f"base rows.csv --max-length 64 --validation rows.csv{options}")
    name = "test_loss" if options else "rmse"
    printed = {**scores, "rmse": -scores.get("negative_rmse", 0)}[name]
    evaluated = coterie.evaluate("run", "rows.csv", step="latest")[name]
    assert evaluated == pytest.approx(printed, rel=1e-5)
    rows = coterie.predict("run", "rows.csv", step="latest")
    wanted = transformers.pipeline("text-classification", "out")(TEXTS, truncation=True)
    found = [row.get("probability") or row["output"] for row in rows]
    np.testing.assert_allclose(np.ravel(found), [each["score"] for each in wanted], rtol=1e-5)
    assert [row.get("prediction", "label") for row in rows] == [each["label"] for each in wanted]


@pytest.mark.slow
def test_an_encoder_decoder_reproduces_its_loss_and_its_texts():
    t5()
    scores = train("base rows.csv --validation rows.csv")
    found = coterie.evaluate("run", "rows.csv", step="latest")
    model = transformers.AutoModelForSeq2SeqLM.from_pretrained("out")
    tokenizer = transformers.AutoTokenizer.from_pretrained("out")
    samples = [tokenizer(a, text_target=b) for a, b in zip(TEXTS, LABELS, strict=True)]
    batch = transformers.DataCollatorForSeq2Seq(tokenizer)(samples)
    wanted = pytest.approx(model(**batch).loss.item(), rel=1e-5)
    assert (scores["test_loss"], found["test_loss"]) == (wanted, wanted)
    del batch["labels"]
    texts = tokenizer.batch_decode(model.generate(**batch), skip_special_tokens=True)
    assert [row["output"] for row in coterie.predict("run", "rows.csv", step="latest")] == texts


@pytest.mark.slow
@pytest.mark.parametrize(("save", "data"), [(t5, "rows.csv"), (yolos, "coco"), (bert, "numbers")])
def test_training_in_16_bits_is_evaluated_in_float32(save, data):
    save()
    if data == "numbers":
        labels = np.linspace(2000, 2001, 24)
        pd.DataFrame({"text": TEXTS, "label": labels}).to_csv(data := "rows.csv", index=False)
    job = written_job(f"base {data} --set task.precision=bfloat16")
    mixed = build_task("mixed", job.task, job.root)
    exact = build_task("exact", job.task.model_copy(update={"precision": "auto"}), job.root)
    model = mixed.build().eval()
    loss, wanted = (task.loss(model, mixed.fetch([0, 1])) for task in (mixed, exact))
    loss.backward()
    assert loss.dtype == torch.float32
    assert 0 < abs(loss - wanted) < 0.02 * wanted
    assert mixed.score(model) == pytest.approx(exact.score(model), rel=0, abs=0, nan_ok=True)


@pytest.mark.slow
def test_two_agents_learn_pairs_as_one_does():
    t5()
    job = written_job("base rows.csv --steps=2 --strategy=all-reduce --set agents.use_all=true")
    runs = [simulate(job, setup_from_job(job, "cpu"), world(names)) for names in ("a", "ab")]
    weights = [run.workers["a"].learner.model.state_dict() for run in runs]
    torch.testing.assert_close(*weights, atol=2e-5, rtol=0)


def test_what_pairs_lose_is_reported():
    t5()
    pairs = [{"en": text, "de": "w4"} for text in [*TEXTS, "", "ü"]]
    pd.DataFrame({"translation": pairs}).to_parquet("rows.parquet")
    _, screen = finetune("--dry-run", arguments="base rows.parquet --label de --max-length 130")
    for note in ("is missing: row 25", "1 of 25 texts are truncated", "such as 'ü'"):
        assert note in screen


def test_a_label_beyond_the_limit_is_refused_unless_the_user_cuts_it():
    t5()
    transformers.AutoTokenizer.from_pretrained("base", model_max_length=512).save_pretrained("base")
    pd.DataFrame({"en": TEXTS, "de": ["w4 " * 2000, *TEXTS[1:]]}).to_parquet("rows.parquet")
    given = ["finetune", "base", "rows.parquet", "--label", "de", "--dry-run"]
    assert "have longer labels: 1." in " ".join(CliRunner().invoke(app, given).output.split())
    assert CliRunner().invoke(app, [*given, "--max-length=100"]).exit_code == 0


def test_a_detector_reproduces_its_score_and_its_boxes():
    yolos()
    scores = train("base coco")
    found = coterie.evaluate("run", "coco/annotations/instances_val2017.json", step="latest")
    assert found["map"] == pytest.approx(scores["map"]) != 0
    rows = coterie.predict("run", "coco/val2017", step="latest", use={"threshold": 0})
    wanted = transformers.pipeline("object-detection", "out")("coco/val2017/0.png", threshold=0)
    assert (rows[0]["objects"], wanted[0]["label"]) == (wanted, "犬")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("save", "data"),
    [(bert, "rows.csv --objective classification"), (t5, "rows.csv"), (yolos, "coco")],
)
def test_a_run_fails_if_its_delivered_model_differs(save, data):
    save()
    with spoil_delivered_models():
        summary, _ = finetune("--agents=1", "--steps=1", arguments=f"base {data}")
    assert "gives other outputs" in summary["error"]


@pytest.mark.parametrize(("save", "data"), [(t5, "rows.csv"), (yolos, "coco")])
def test_samples_can_be_sent_to_another_machine(save, data):
    save()
    task = build_task("run", written_job(f"base {data} --validation 0.5").task, ".")
    model, batch = task.build(), task.fetch([0, 1])
    received = [decode(encode(task.train[index])) for index in (0, 1)]
    assert task.loss(model, Batch(task.collate(received), 2)) == task.loss(model, batch)


@pytest.mark.parametrize(
    ("save", "arguments", "problem"),
    [
        (bert, "rows.csv --lora 4", "--lora does not apply"),
        (bert, "rows.csv --objective classification --max-length 600", "at most 512"),
        (bert, "rows.csv --label german", "german"),
        (t5, "rows.csv --reward number", "--reward does not apply"),
        (t5, "rows.csv --columns system=a", "Remove system"),
        (t5, "rows.csv --validation 0", "held-out"),
        (yolos, "rows.csv", "COCO"),
        (yolos, "coco --validation coco/annotations/instances_train2017.json", "also trained on"),
        (yolos, "coco --set task.annotations=../rows.csv", "outside"),
        (lambda: yolos(box=(0.1, 0.1, 0.5, 0.5)), "coco", "in pixels"),
        (lambda: yolos(width=60), "coco", "upright image"),
        (lambda: transformers.WhisperConfig().save_pretrained("base"), "rows.csv", "cannot train"),
        (lambda: transformers.Wav2Vec2Config().save_pretrained("base"), "rows.csv", "cannot train"),
    ],
)
def test_a_dry_run_refuses_what_cannot_be_trained(save, arguments, problem):
    save()
    assert problem in finetune("--dry-run", arguments=f"base {arguments}")[0]["error"]
    assert not [*Path().glob("*.yaml")]


def test_an_encoder_that_was_trained_as_a_decoder_is_a_language_model():
    transformers.BertConfig(is_decoder=True).save_pretrained("base")
    assert find_kind("base") is None


@pytest.mark.slow
@pytest.mark.parametrize("num_labels", [3, 4])
@pytest.mark.parametrize("kind", padding.KNOWN_TYPES)
def test_skipping_the_padding_changes_no_gradient(kind, num_labels):
    config = transformers.AutoConfig.for_model(kind, **SIZES, vocab_size=32, pad_token_id=0)
    small = {"dropout": 0.0, "layers": 2, "heads": 2, "ffn_dim": 8, "start_token_id": 0}
    config.update({k: v for k in config.to_dict() for part, v in small.items() if part in k})
    config.decoder_start_token_id = 0
    tokens, labels = (
        torch.tensor([[5, 6, 7, 8], [9, 0, 0, 0], [3, 4, 0, 0]]),
        torch.tensor([0, 1, 0]),
    )
    masks, auto = [tokens > 0], transformers.AutoModelForSequenceClassification
    if config.is_encoder_decoder:
        labels = tokens.where(masks[0], -100).roll(1, 0)[:, :num_labels].contiguous()
        masks, auto = [*masks, labels > 0], transformers.AutoModelForSeq2SeqLM
    model, gradients, flops = auto.from_config(config).train(), [], []
    for context in (nullcontext(), padding.skipping_padding(model, *masks)):
        with context:
            loss = model(tokens, attention_mask=masks[0].long(), labels=labels).loss
        with FlopCounterMode(display=False) as counter:
            loss.backward()
        flops.append(counter.get_total_flops())
        gradients.append([each.grad for each in model.parameters()])
        model.zero_grad()
    torch.testing.assert_close(*gradients, atol=1e-5, rtol=1e-3)
    assert flops[1] < flops[0]


def test_a_head_with_the_same_classes_is_kept_in_any_order():
    config = transformers.BertConfig(vocab_size=32, id2label={0: "pos", 1: "neg"}, **SIZES)
    save_with_words(base := transformers.BertForSequenceClassification(config), Path("base"))
    pd.DataFrame({"text": TEXTS, "label": ["pos", "neg"] * 12}).to_csv("rows.csv", index=False)
    model = build_task("run", written_job("base rows.csv").task, ".").build().model
    assert torch.equal(model.classifier.weight, base.classifier.weight.flip(0))


def test_lists_of_labels_do_not_become_classes_unasked():
    bert()
    pd.DataFrame({"text": TEXTS, "label": [["a"], ["a", "b"]] * 12}).to_csv("rows.csv", index=False)
    assert "holds lists" in finetune("--dry-run", arguments="base rows.csv")[0]["error"]


def test_a_multilingual_model_must_generate_the_language_of_its_labels():
    transformers.M2M100Config().save_pretrained("base")
    vocabulary = {token: n for n, token in enumerate(["<s>", "<pad>", "</s>", "<unk>", "w"])}
    tokenizer = transformers.NllbTokenizer(
        vocabulary, [], tgt_lang="deu_Latn", extra_special_tokens=["eng_Latn", "deu_Latn"]
    )
    tokenizer.save_pretrained("base")
    spec = Seq2SeqSpec(pretrained="base", train="rows.csv", text="原文")
    with pytest.raises(JobError, match="forced_bos_token_id"):
        build_task("run", spec, ".")
    german = tokenizer.convert_tokens_to_ids("deu_Latn")
    transformers.GenerationConfig(forced_bos_token_id=german).save_pretrained("base")
    assert build_task("run", spec, ".").train[0][1][0] == german
