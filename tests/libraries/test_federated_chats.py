"""`coterie finetune --guests` trains a LoRA adapter on files that stay with the guests."""

from functools import partial
from pathlib import Path

import pytest
import torch

import coterie
from coterie.config.guest_data import GuestDataFile
from coterie.config.job import load_job
from coterie.errors import JobError
from coterie.federation.guest_run import GuestRun
from coterie.federation.own_data import OwnData
from coterie.federation.owner import OwnerAgent, owner_task
from coterie.launch.start.choose_trainer import pin_base_model
from tests.support.delivered import Chats, Refused, best_metrics, check_row, command
from tests.support.federations import real_federation
from tests.support.image_jobs import run as run_command
from tests.support.llm.chats import byte_tokenizer, chat, transformers, write

PRIVATE = "--set privacy.epsilon=8 --set privacy.unit=record"


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    torch.manual_seed(0)
    (tokenizer := byte_tokenizer()).save_pretrained("base")
    config = transformers.LlamaConfig(
        hidden_size=32,
        intermediate_size=32,
        num_attention_heads=2,
        vocab_size=len(tokenizer),
        num_hidden_layers=1,
        initializer_range=0.2,
        max_position_embeddings=96,
        bos_token_id=None,
        eos_token_id=tokenizer.eos_token_id,
    )
    transformers.LlamaForCausalLM(config).save_pretrained("base")
    write(tmp_path, *({"messages": chat(f"{n}?", "Yup")} for n in range(10)))
    held = [chat("9?", "Nope"), chat("你好", "很好🙂", "再见", "好")]
    for name, part in {"ann": held[:1], "bob": held[1:], "held": held}.items():
        write(tmp_path, *({"messages": each} for each in part), name=f"{name}.jsonl")


def job_of(options):
    usual = "--lr 0.05 --set task.precision=float32 --set federation.local_steps=2 --dry-run"
    return load_job(command(f"finetune base {options} {usual}")["job"])


def own_data(options="", **file):
    job = pin_base_model(job_of(f"--guests 1 {options}"), None)
    terms = OwnerAgent(job, owner_task(job)).terms()
    return OwnData(GuestDataFile(**{"train": "chats.jsonl", **file}), terms, terms.job_at("."))


@pytest.mark.parametrize("options", ["", "--validation held.jsonl"])
@pytest.mark.smoke
def test_the_owner_and_a_guest_reproduce_the_printed_loss(options):
    files = {name: {"train": "chats.jsonl", "test": f"{name}.jsonl"} for name in ("ann", "bob")}
    job = job_of(f"--guests ann,bob --rounds 12 {options}")
    result, guests = real_federation(job, files)
    held_out = Chats("held.jsonl", byte_tokenizer())
    for run in (result.folder, guests["bob"].folder):
        check_row(run, best_metrics(result.summary), held_out)
    (baseline,) = result.summary["baseline"]
    assert baseline["value"] == pytest.approx(held_out.load("base")["test_loss"])


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", PRIVATE])
def test_copies_of_a_chat_stay_on_one_side_for_owner_and_guests(options):
    write(Path(), *[{"messages": chat(f"{n}?", "Yup")} for n in range(12)] * 10)
    options += " --set federation.split=distinct"
    job = pin_base_model(job_of(f"--guests 1 {options}"), None)
    task = job.task.model_copy(update={"train": "chats.jsonl"})
    owner = owner_task(job.model_copy(update={"task": task}))
    for parts in own_data(options).load(), (owner.train, owner.test):
        train, test = ({str(record[0]["input_ids"]) for record in part} for part in parts)
        assert (len(train) + len(test), bool(test)) == (12, True)


@pytest.mark.slow
def test_a_private_record_is_a_whole_text_and_counts_even_if_it_is_skipped():
    records = [{"text": "a" * 250}, {"messages": chat("?" * 200, "No")}, {"text": "short"}]
    write(Path(), *records)
    cut = "--max-length 96"
    private = f"{PRIVATE} {cut}"
    assert [*map(len, own_data(private, holdout=0.0).load()[0])] == [3, 0, 1]
    assert [*map(len, own_data(cut, holdout=0.0).load()[0])] == [3, 1]
    files = {"ann": {"train": "chats.jsonl", "test": "held.jsonl"}}
    result, guests = real_federation(job_of(f"--guests ann --rounds 1 {private}"), files)
    assert [*result.summary["metrics"]] == ["capped_loss"]
    assert all(each.isfinite().all() for each in result.weights().values())
    assert "of 8 in all runs" in " ".join(guests["ann"].screen)


def test_a_guest_and_not_the_owner_decides_how_its_file_is_read():
    Path("own.csv").write_text("问题;回答;rating\n你好;很好;5\n再见;不;1\n", "gb18030")
    keys = {"columns": {"prompt": "问题", "response": "回答"}, "keep": ["rating>=4"]}
    data = own_data(train="own.csv", encoding="gbk", **keys)
    (((example,),), _) = data.load()
    assert "很好" in byte_tokenizer().decode(example["input_ids"])
    data.terms.job["task"] |= {"keep": ["secret=1"], "validation": "own.csv", "adapter": "own"}
    assert data.terms.job_at(".") == data.job


def test_a_guest_with_another_template_or_an_unpinned_model_is_refused():
    data = own_data()
    with Path("base/chat_template.jinja").open("a") as file:
        file.write("{# changed #}")
    with pytest.raises(JobError, match="chat template"):
        GuestRun("ann", data, [], Path("ann"), len)
    data.terms.job["task"]["revision"] = None
    with pytest.raises(JobError, match="do not identify its base model"):
        OwnData(data.file, data.terms, data.terms.job_at(".")).load()


@pytest.mark.slow
def test_python_starts_a_federation():
    start = partial(coterie.finetune, "base", None, guests=["ann"], rounds=1)
    result, _ = real_federation(
        job_of("--guests ann"), {"ann": {"train": "chats.jsonl"}}, start=start
    )
    assert (result.summary["rounds"], [*result.summary["guest_scores"]]) == (1, ["ann"])


@pytest.mark.slow
def test_simulated_guests_share_a_file_and_resume():
    job_of("--guests 2 --rounds 1")
    # At the usual rate, the loss of the one held-out record jumps from round to round.
    line = "federate federated.yaml --simulate --set task.train=chats.jsonl"
    line += " --set optimizer.with.lr=0.005"
    first = command(line)
    second = command(f"{line} --set until.rounds=3 --resume")
    assert second["folder"] == first["folder"]
    assert second["metrics"]["test_loss"] < first["metrics"]["test_loss"]


@pytest.mark.slow
def test_a_run_from_a_federation_scores_none_of_its_file():
    job_of("--guests 2 --rounds 1")
    parent = command("federate federated.yaml --simulate --set task.train=chats.jsonl")["folder"]
    words = ["finetune", "base", "chats.jsonl", "--from", parent, "--steps", "1"]
    assert "--validation" in run_command(*words, exit_code=2).stderr
    run_command(*words, "--validation", "held.jsonl")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("", "data is missing"),
        ("chats.jsonl --guests 2", "only the guests train"),
        ("chats.jsonl --rounds 2", "--rounds with --guests"),
        ("chats.jsonl --set federation.guests=2", "needs --guests"),
        ("--guests 2 --epochs 2", "--rounds with --guests"),
        ("--guests 2 --validation 0.1", "Each guest decides"),
        ("--guests 2 --full", "full fine-tuning"),
        ("--guests 2 --bits 4", "task.bits"),
        ("--guests 2 --reward number", "do not support `federation`"),
    ],
)
def test_options_without_a_meaning_are_refused(options, message):
    with pytest.raises(Refused, match=message):
        command(f"finetune base {options} --dry-run")
