"""A run keeps or pins its base model, and every command says what a model is for."""

import json
import os
import shutil
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.cluster.offers.models import ModelOffer
from coterie.config.job import load_job
from coterie.data.pretrained import purposes
from coterie.data.pretrained.model_files import model_files, small_files
from coterie.errors import CoterieError, JobError
from coterie.launch.jobs.model_kind import check_purpose
from coterie.llm.chat.chat_template import PLAIN_TEMPLATE
from coterie.runs.folder.overview import delete_run
from coterie.serving.loading.load import load_trained, say_once
from coterie.serving.loading.source import Source
from coterie.tasks.outputs import own_loss
from tests.libraries.task_models import SIZES, TEXTS, bert, t5, yolos
from tests.libraries.tiny_models import save_with_words, transformers
from tests.support.llm.chats import write
from tests.support.llm.finetuning import finetune
from tests.support.llm.hub_cache import COMMIT, save_model
from tests.support.llm.hub_cache import empty_machine as empty_machine

STORED = Path("runs/run/base-model-files")
EXPORT = "export run --to huggingface --out out"


@pytest.fixture(autouse=True)
def _rows(empty_machine):
    torch.manual_seed(0)
    rows = (f"{text},w{4 + n % 2}\n" for n, text in enumerate(TEXTS))
    Path("rows.csv").write_text("text,label\n" + "".join(rows))


def train(arguments, *options, steps=1):
    options = "--agents=1", "--name=run", f"--steps={steps}", *options
    return finetune(*options, arguments=arguments)[0].get("error", "")


def swap_words(folder="base"):
    path = Path(folder, "tokenizer.json")
    settings = json.loads(path.read_bytes())
    vocabulary = settings["model"]["vocab"]
    words = [*vocabulary][3:]
    vocabulary.update(zip(words, [vocabulary[word] for word in reversed(words)], strict=True))
    path.write_text(json.dumps(settings))


def vit():
    config = transformers.ViTConfig(**SIZES, image_size=32)
    transformers.ViTModel(config).save_pretrained("base")
    settings = {"image_processor_type": "ViTImageProcessor", "size": 32}
    Path("base/preprocessor_config.json").write_text(json.dumps(settings))


def vit_with_photos():
    yolos()
    shutil.rmtree("base")
    shutil.rmtree("coco/annotations")
    Path("coco/train2017").rename("coco/cat")
    Path("coco/val2017").rename("coco/dog")
    vit()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("save", "data", "inputs"),
    [
        (bert, "rows.csv", "rows.csv"),
        (t5, "rows.csv", "rows.csv"),
        (yolos, "coco", "coco/val2017"),
        (vit_with_photos, "coco", "coco/dog"),
    ],
)
def test_a_finished_run_does_not_need_its_base_model(save, data, inputs):
    save()
    Path("base/notes.txt").write_text("private")
    assert not train(f"base {data} --validation 0.5")
    expected = repr(coterie.predict("run", inputs))
    shutil.rmtree("base")
    transformers.GPT2Config().save_pretrained("base")
    assert repr(coterie.predict("run", inputs)) == expected
    assert CliRunner().invoke(app, EXPORT).exit_code == 0
    job = Source.find("run").job_for_agents
    offered = model_files(ModelOffer.of(job).folder(job.task.pretrained), with_weights=False)
    assert offered.keys() == {path.name for path in STORED.iterdir()} - {"notes.txt"}
    assert not (STORED / "notes.txt").exists()
    assert delete_run(STORED.parent) == []


@pytest.mark.slow
@pytest.mark.parametrize(("change", "named"), [(swap_words, "tokenizer.json"), (bert, "weights")])
def test_a_resume_needs_the_same_bytes_but_not_the_same_dates(change, named):
    bert()
    shutil.copytree("base", "original", copy_function=shutil.copyfile)
    assert not train("base rows.csv")
    change()
    error = train("base rows.csv", "--resume", steps=2)
    assert "The base model has changed" in error
    assert named in error
    shutil.copytree("original", "base", dirs_exist_ok=True)
    os.utime("base/model.safetensors", (1, 1))
    assert not train("base rows.csv", "--resume", steps=2)


def test_a_run_keeps_its_commit_when_the_hub_has_a_newer_one():
    repository = Path("hub/models--org--base")
    (repository / "refs").mkdir(parents=True)
    for commit in (COMMIT, "b" * 40):
        bert()
        shutil.move("base", repository / "snapshots" / commit)
    swap_words(repository / "snapshots" / ("b" * 40))
    (repository / "refs/main").write_text(COMMIT)
    assert not train("org/base rows.csv")
    expected = coterie.predict("run", "rows.csv")
    (repository / "refs/main").write_text("b" * 40)
    assert coterie.predict("run", "rows.csv") == expected
    shutil.rmtree(STORED)
    assert coterie.predict("run", "rows.csv") == expected
    assert not train("org/base rows.csv", "--resume", steps=2)
    assert load_job(Path("runs/run/job.yaml")).task.revision == COMMIT
    for name, path in small_files(repository / "snapshots" / COMMIT).items():
        assert (STORED / name).read_bytes() == path.read_bytes()


def test_a_run_without_a_pin_opens_and_resumes():
    bert()
    assert not train("base rows.csv")
    expected = coterie.predict("run", "rows.csv")
    shutil.rmtree(STORED)
    lines = Path("runs/run/job.yaml").read_text().splitlines(keepends=True)
    Path("runs/run/job.yaml").write_text("".join(x for x in lines if "revision:" not in x))
    assert coterie.predict("run", "rows.csv") == expected
    assert not train("base rows.csv", "--resume", steps=2)


@pytest.mark.slow
def test_a_language_model_names_the_small_files_that_have_changed():
    save_model(Path("base"))
    write(Path(), *({"question": f"{n}?", "answer": "Yup"} for n in range(8)))
    assert not train("base chats.jsonl", "--no-compare")
    Path("base/chat_template.jinja").write_text(PLAIN_TEMPLATE)
    problem = "differ in chat_template.jinja"
    with pytest.raises(JobError, match=problem):
        coterie.load("run")
    assert problem in " ".join(CliRunner().invoke(app, EXPORT).output.split())
    assert problem in train("base chats.jsonl", "--no-compare", "--resume", steps=2)
    os.remove("base/chat_template.jinja")
    shutil.copytree(STORED, "base", dirs_exist_ok=True)
    coterie.load("run")


def own_model():
    return transformers.BertForSequenceClassification.from_pretrained("base")


def test_a_model_that_own_code_loads_must_keep_its_tokenizer(capsys):
    config = transformers.BertConfig(vocab_size=32, **SIZES)
    save_with_words(transformers.BertForSequenceClassification(config), Path("base"))
    shutil.copytree("base", "original")
    data = [{"input_ids": torch.tensor([3 + n, 4]), "labels": n % 2} for n in range(4)]
    task = coterie.Supervised("run", own_model, data, data, loss=own_loss)
    coterie.train(task, partial(torch.optim.SGD, lr=0.1), 2, {"steps": 1}, root=".", show=bool)
    Path("new.csv").write_text("text\nw3 w4 w5\n")
    expected = coterie.predict("run", "new.csv")
    swap_words()
    with pytest.raises(JobError, match=r"differ in tokenizer\.json"):
        coterie.predict("run", "new.csv")
    assert coterie.predict("run", "new.csv", use={"tokenizer": "original"}) == expected
    assert "config.json" not in capsys.readouterr().err
    config.hidden_act = "relu"
    config.save_pretrained("base")
    with pytest.raises(CoterieError, match=r"config\.json of the base model base has changed"):
        coterie.load("run")
    sgd = partial(torch.optim.SGD, lr=0.1)
    with pytest.raises(CoterieError, match=r"since the checkpoint, and differs in config\.json"):
        coterie.train(task, sgd, 2, {"steps": 2}, root=".", show=bool, resume="runs/run")


@pytest.mark.parametrize(
    ("architecture", "settings", "lost"),
    [
        ("BertForTokenClassification", {}, "named entities"),
        ("BertForQuestionAnswering", {}, "question answering"),
        ("BertForSequenceClassification", {"num_labels": 1}, "reranking"),
        ("ViTForImageClassification", {"problem_type": "multi_label_classification"}, "multi-"),
        ("BartForSequenceClassification", {}, "classification"),
        ("LlamaForSequenceClassification", {}, "classification"),
        ("BeitForSemanticSegmentation", {}, "image segmentation"),
        ("BertForSequenceClassification", {}, ""),
        ("DeiTForImageClassificationWithTeacher", {}, ""),
        ("BertForMaskedLM", {}, ""),
        ("BertModel", {}, ""),
        ("BartForConditionalGeneration", {}, ""),
        ("LlamaForCausalLM", {}, ""),
    ],
)
def test_fine_tuning_stops_if_a_model_would_lose_its_task(architecture, settings, lost):
    config = getattr(
        transformers, architecture.partition("For")[0].removesuffix("Model") + "Config"
    )
    config(architectures=[architecture], **settings).save_pretrained("base")
    with pytest.raises(JobError, match=f"is a model for {lost}") if lost else nullcontext():
        check_purpose("base", has_objective=False)


def test_a_tagger_learns_classes_only_on_request():
    config = transformers.BertConfig(vocab_size=32, **SIZES)
    save_with_words(transformers.BertForTokenClassification(config), Path("base"))
    assert "named entities" in finetune("--dry-run", arguments="base rows.csv")[0]["error"]
    confirmed = finetune("--dry-run", "--objective=classification", arguments="base rows.csv")
    assert "error" not in confirmed[0]


def test_a_model_for_another_task_says_so_and_keeps_its_outputs(capsys):
    model = transformers.BertForQuestionAnswering(transformers.BertConfig(vocab_size=32, **SIZES))
    save_with_words(model.eval(), Path("base"))
    Path("new.csv").write_text("text\nw3 w4 w5\n")
    say_once.cache_clear()
    (row,) = coterie.predict("base", "new.csv")
    assert "base is a model for question answering" in capsys.readouterr().err
    expected = model(torch.tensor([[3, 4, 5]])).to_tuple()
    found = torch.tensor([*row.values()])
    torch.testing.assert_close(found, torch.cat(expected).detach())


@pytest.mark.slow
@pytest.mark.processes
def test_agents_pass_on_that_a_model_is_for_another_task(capsys):
    model = transformers.BertForQuestionAnswering(transformers.BertConfig(vocab_size=32, **SIZES))
    save_with_words(model.eval(), Path("base"))
    Path("new.csv").write_text("text\nw3 w4 w5\n")
    say_once.cache_clear()
    coterie.predict("base", "new.csv", agents=2)
    assert capsys.readouterr().err.count("base is a model for question answering") == 1


def test_the_run_of_a_script_refuses_a_configuration_that_has_changed_since():
    config = transformers.BertConfig(vocab_size=32, **SIZES)
    save_with_words(transformers.BertForSequenceClassification(config), Path("base"))
    data = [{"input_ids": torch.tensor([3 + n, 4]), "labels": n % 2} for n in range(4)]
    task = coterie.Supervised("run", own_model, data, data, loss=own_loss)
    coterie.train(task, partial(torch.optim.SGD, lr=0.1), 2, {"steps": 1}, root=".", show=bool)
    as_script = replace(Source.find("run"), job=None)
    config.hidden_act = "relu"
    config.save_pretrained("base")
    with pytest.raises(CoterieError, match=r"config\.json of the base model base has changed"):
        load_trained(as_script, "best", model=own_model)
    os.utime("base/config.json", (0, 0))  # The script itself has saved it.
    load_trained(as_script, "best", model=own_model)


def test_transformers_has_the_lists_of_the_released_tasks():
    for purpose in filter(lambda each: each.is_predicted, purposes.PURPOSES):
        assert all(map(purposes.classes_by_type, purpose.mappings.split()))
