"""Fine-tuning data is tokenized once and exactly, from any source and for any command."""

import gzip
import json
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.config.chat_options import ChatOptions
from coterie.config.job import load_job
from coterie.data.files.sources import DataSource
from coterie.data.pretrained import model_cache
from coterie.errors import JobError
from coterie.llm.training_data import chat_examples, long_text, token_cache
from coterie.llm.training_data.chat_examples import load_examples, tokenize_file
from tests.support.llm.chats import (
    CALL,
    CHATML,
    WITH_TOOLS,
    byte_tokenizer,
    chat,
    tokenizers,
    transformers,
    write,
)
from tests.support.llm.finetuning import base_model as base_model
from tests.support.llm.finetuning import finetune


@pytest.fixture
def reads(tmp_path, monkeypatch):
    """The files that have been parsed, starting with an empty cache."""
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "cache"))
    calls, read = [], chat_examples.read_chats
    monkeypatch.setattr(chat_examples, "read_chats", lambda *a: calls.append(a[0]) or read(*a))
    return calls


def load(template=None, max_length=64, **options):
    tokenizer = byte_tokenizer(template)
    data = load_examples(Path("chats.jsonl"), tokenizer, max_length, **options)
    rows = [[v.tolist() for v in each.values()] for each in (*data.train, *data.validation)]
    return rows, data.notes, data.sample, tokenizer.chat_template


def test_a_run_and_a_second_start_read_the_file_once(reads):
    finetune("--steps=1", "--agents=1")
    assert "39 for training" in finetune("--dry-run")[1]
    assert len(reads) == 1
    assert CliRunner().invoke(app, ["cache", "clear", "tokens/chats.jsonl"]).exit_code == 0
    assert not model_cache.cached_models()


def test_concurrent_readers_get_the_same_examples(reads):
    with ThreadPoolExecutor(3) as pool:
        first, *others = pool.map(load, [None] * 3)
    assert (others, len(reads)) == ([first] * 2, 1)


def test_every_change_is_tokenized_again(reads):
    changes = [{}, {"template": CHATML}, {"max_length": 50}, {"validation": 0.5}]
    for change in [*changes, {"options": ChatOptions(ignore=["id"])}]:
        load(**change)
    Path("chats.jsonl").write_text(Path("chats.jsonl").read_text().replace("Yup", "Yep"))
    load()
    (tokenizer := byte_tokenizer(None)).add_tokens(["Yep"])
    load_examples(Path("chats.jsonl"), tokenizer, 64)
    assert len(reads) == 7


def test_the_cache_is_private_bounded_and_repaired(reads, monkeypatch):
    expected, [file] = load(), Path("cache").rglob("*.npz")
    content = file.read_bytes()
    assert file.stat().st_mode & 0o077 == 0
    for damaged in (b"", content[:-40], content[:500] + b"\xff" + content[501:]):
        file.write_bytes(damaged)
        assert load() == load() == expected
    assert len(reads) == 4
    monkeypatch.setattr(token_cache, "MAX_CACHE_BYTES", len(content))
    load(max_length=60)
    assert not file.exists()


def test_an_unusable_cache_is_no_error(reads):
    Path("cache").touch()
    assert load() == load()


@pytest.mark.parametrize("splitter", ["ByteLevel", "Metaspace", "Whitespace", None])
def test_windows_give_the_tokens_of_the_whole_text(splitter, monkeypatch):
    words = ["the", " ", " ", "\n\n", "cat", "表😀", "123", "<eos>"] * 30 + ["a" * 301, " " * 150]
    text = "".join(random.Random(0).choices(words, k=4000))
    backend = tokenizers.Tokenizer(tokenizers.models.BPE())
    if splitter:
        backend.pre_tokenizer = getattr(tokenizers.pre_tokenizers, splitter)()
    backend.train_from_iterator([text], tokenizers.trainers.BpeTrainer(vocab_size=50))
    backend.post_processor = tokenizers.processors.RobertaProcessing(("z", 1), ("y", 0))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<eos>")
    monkeypatch.setattr(long_text, "WINDOW_CHARS", 500)
    monkeypatch.setattr(long_text, "MARGIN_CHARS", 50)
    seams = []
    ids = long_text.tokenize_long_text(tokenizer, text, seams.append)
    assert ids.tolist() == tokenizer(text)["input_ids"]
    assert len(seams) > 10


def test_fields_that_the_template_leaves_out_are_reported(tmp_path):
    response = {
        "role": "assistant",
        "name": "user",
        "mood": "a",
        "tool_calls": [CALL | {"id": "1"}],
    }
    tokenizer = byte_tokenizer(WITH_TOOLS.replace("{{ m.c", "{{ m.mood | upper }}{{ m.c"))
    _, [note] = tokenize_file(write(tmp_path, [*chat("q"), response]), tokenizer, 200)
    assert note.endswith(
        ": messages.name, messages.tool_calls.function.name, messages.tool_calls.id."
    )


def test_several_files_with_own_columns_and_duplicates():
    rows = "".join(f"{n}?;Yup;{n % 5}\n" for n in range(20))
    Path("a.csv").write_text(f"Ticket;Reply;Stars\n{rows}")
    Path("b.csv.gz").write_bytes(gzip.compress(Path("a.csv").read_bytes()))
    options = ["--columns=prompt=Ticket,response=Reply", "--keep=stars>2", "--steps=1"]
    summary, screen = finetune(*options, "--agents=1", arguments="base a.csv b.csv.gz")
    assert "14 for training and 2 for validation" in screen
    assert len(predict(summary["folder"], "b.csv.gz")) == 20
    assert CliRunner().invoke(app, ["evaluate", summary["folder"], "b.csv.gz"]).exit_code == 0


@pytest.mark.slow
def test_a_resumed_run_keeps_its_data_version(tmp_path):
    write(tmp_path, *({"prompt": f"{n % 9}", "completion": "a", "score": n} for n in range(40)))
    finetune("--steps=1", "--agents=1", "--set=task.data_version=1")
    assert finetune("--steps=2", "--agents=1", "--resume")[0]["steps"] == 2


@pytest.mark.slow
@pytest.mark.parametrize("full", [False, True])
def test_an_earlier_run_is_the_base_model(full):
    options = {"steps": 2, "agents": 1, "show": lambda event: None}
    first = coterie.finetune("base", "chats.jsonl", full=full, lr=0.01, **options)
    second = coterie.finetune(first, ["chats.jsonl"], name="more", lr=1e-12, **options)
    losses = [each.summary["metrics"]["test_loss"] for each in (first, second)]
    assert losses[0] == pytest.approx(losses[1], rel=1e-3)
    job = load_job(finetune("--dry-run", arguments="chats chats.jsonl")[0]["job"])
    more = load_job("more.yaml").task
    assert (job.task.model, job.task.adapter) == (more.model, more.adapter)


def predict(*arguments):
    result = CliRunner().invoke(app, ["predict", *arguments, "--json", "--use=max_tokens=4"])
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)["answers"]


@pytest.mark.slow
@pytest.mark.parametrize("num_beams", [1, 2])
def test_predict_reads_the_forms_of_finetune(tmp_path, num_beams):
    byte_tokenizer("{% for m in messages %}{{ m.content }}{% endfor %}").save_pretrained("base")
    transformers.GenerationConfig(num_beams=num_beams).save_pretrained("base")
    forms = {
        "a": {"question": "a"},
        "b\n\nc": {"instruction": "b", "input": "c", "output": "x", "text": "y"},
        "def": {"messages": chat("d", "e", "f", "x")},
        "gh": {"system": "g", "conversations": [{"from": "human", "value": "h"}]},
    }
    write(tmp_path, *({"text": text, "id": text} for text in forms), name="texts.jsonl")
    write(tmp_path, *(record | {"id": text} for text, record in forms.items()))
    expected = predict("base", "texts.jsonl", "--id=id")
    assert predict("base", "chats.jsonl", "--id=id") == expected
    assert len({each["output"] for each in expected}) > 1


@pytest.mark.slow
def test_a_new_run_of_a_handwritten_job_skips_bad_responses(tmp_path):
    write(tmp_path, *({"prompt": f"{n}", "completion": "a", "label": n < 4} for n in range(20)))
    task = {"kind": "language_model", "model": "base", "train": "chats.jsonl", "validation": 0}
    job = {"name": "own", "task": task, "optimizer": "torch.optim:SGD", "batch": 2, "agents": 1}
    (tmp_path / "own.yaml").write_text(json.dumps({**job, "until": {"epochs": 1}}))
    for options, num_steps in (("", 2), ("--resume --epochs 2", 4)):
        result = CliRunner().invoke(app, f"train own.yaml --json {options}")
        assert json.loads(result.stdout)["steps"] == num_steps


@pytest.mark.slow
def test_a_run_reads_its_own_columns_in_other_files(tmp_path):
    write(tmp_path, *({"ask": text, "reply": "x", "id": 1} for text in "abc"))
    finetune("--steps=1", "--agents=1", "--name=own", "--columns=prompt=ask,response=reply")
    write(tmp_path, {"ask": "a", "text": "b"}, name="new.jsonl")
    done = CliRunner().invoke(app, ["predict", "own", "new.jsonl", "--use=max_tokens=1"])
    assert "not part of the prompts: text." in done.output
    done = CliRunner().invoke(app, ["evaluate", "own", "chats.jsonl"])
    assert "warning: chats.jsonl: These fields" in done.output


def test_one_of_several_files_may_have_only_bad_responses(tmp_path):
    for name, label in (("a.jsonl", False), ("b.jsonl", True)):
        write(tmp_path, {"prompt": "q", "completion": "a", "label": label}, name=name)
    examples, [note] = tokenize_file(DataSource.of("?.jsonl"), byte_tokenizer(None), 64)
    assert len(examples) == 1
    assert "a.jsonl: Skipped" in note
    write(tmp_path, {"prompt": "q", "completion": "a", "label": False}, name="b.jsonl")
    with pytest.raises(JobError, match="marked as bad"):
        tokenize_file(DataSource.of("?.jsonl"), byte_tokenizer(None), 64)
