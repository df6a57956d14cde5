"""A stage starts where the last one ended, and may train whole modules beside its adapter."""

import json
import re
import shutil
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.config.job import load_job
from coterie.data.pretrained.adapter_folder import apply_adapter
from coterie.errors import JobError
from coterie.launch.jobs.earlier_run import merged_model
from coterie.llm.generation.request import Request, Sampling
from coterie.llm.models.model import adapter_weights
from coterie.llm.training.start_adapter import find_adapter
from coterie.runs.folder.parent import read_parent
from coterie.serving.loading.common_base import common_base
from coterie.serving.loading.load_engine import load_engine
from coterie.serving.loading.source import Source
from coterie.split.post_training.task import IS_TEACHER, ObjectiveTask
from coterie.split.post_training.teacher import TeacherModel
from coterie.tasks.fine_tuning import LanguageModel
from tests.support.llm.chats import CHATML, byte_tokenizer, transformers, write
from tests.support.llm.finetuning import base_model as base_model
from tests.support.llm.finetuning import finetune

peft = pytest.importorskip("peft")

TOKENS = torch.arange(5, 17)[None]
FULL = ["lm_head", "embed_tokens", "input_layernorm", "down_proj"]
PAIRS = [{"prompt": f"{n}!", "chosen": "Yup", "rejected": "No"} for n in range(8)]
STILL = "--lr=1e-12"


def stage(model, name, *options, data="chats.jsonl"):
    options = (f"--name={name}", "--steps=2", "--agents=1", *options)
    summary, screen = finetune(*options, arguments=f"{model} {data}")
    assert "error" not in summary, summary
    return summary, screen


@torch.no_grad()
def logits(model):
    return (coterie.load(model) if isinstance(model, str) else model)(TOKENS).logits.float()


def assert_same(first, second, atol=1e-5):
    torch.testing.assert_close(logits(first), logits(second), rtol=0, atol=atol)


def load_base(**options):
    return transformers.AutoModelForCausalLM.from_pretrained("base", **options)


def tie_base(dtype=torch.float32):
    config = transformers.AutoConfig.from_pretrained("base", tie_word_embeddings=True)
    transformers.LlamaForCausalLM(config).to(dtype).save_pretrained("base")


def save_peft(**options):
    options = {"r": 4, "target_modules": ["q_proj", "v_proj"], **options}
    model = peft.get_peft_model(load_base(), peft.LoraConfig(task_type="CAUSAL_LM", **options))
    for each in adapter_weights(model).values():
        each.detach().add_(0.1 * torch.randn_like(each))
    model.save_pretrained("tuned")
    return model.eval()


def export(*arguments):
    result = CliRunner().invoke(app, ["export", *arguments, "--to=huggingface"])
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.slow
def test_a_peft_adapter_continues_with_its_scaling_modules_and_template():
    tuned = save_peft(use_rslora=True, rank_pattern={"v_proj": 2}, modules_to_save=["lm_head"])
    byte_tokenizer(CHATML).save_pretrained("tuned")
    stage("tuned", "next", STILL, "--lora=6", "--set=task.lora.modules=[up_proj]")
    task = load_job("runs/next/job.yaml").task
    assert (task.model, task.chat_template) == ("base", CHATML)
    assert {each.rpartition(".")[2] for each in task.lora.targets} == {
        "q_proj",
        "v_proj",
        "up_proj",
    }
    shutil.rmtree(task.adapter)
    assert_same("next", tuned)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"use_dora": True}, {"init_lora_weights": "pissa"}])
def test_other_adapters_are_merged(options):
    save_peft(**options)
    stage("tuned", "next", STILL)
    assert_same("next", "tuned", 1e-4)


@pytest.mark.slow
def test_a_lower_rank_is_merged_unless_it_would_be_rounded_away():
    stage("base", "first", "--lr=0.05")
    stage("first", "second", STILL, "--lora=2")
    assert_same("first", "second")
    for options in (["--lora=2", "--bits=4"], ["--set=task.lora.rank=2"]):
        assert "rank 8" in finetune(*options, arguments="first chats.jsonl")[0]["error"]


@pytest.mark.slow
@pytest.mark.parametrize("is_merged", [False, True], ids=["carried", "from an earlier release"])
def test_a_stage_resumes_after_its_first_run_has_changed_or_gone(is_merged):
    stage("base", "first", "--lr=0.05")
    stage(merged_model(Source.find("first")) if is_merged else "first", "second")
    stage("base", "first", "--lr=0.05", "--steps=12", "--resume")
    assert stage("first", "second", "--steps=3", "--resume")[0]["folder"].endswith("second")
    shutil.rmtree("runs/first")
    assert stage("first", "second", "--steps=4", "--resume")[0]["steps"] == 4


def test_a_changed_or_missing_adapter_is_refused():
    save_peft()
    with pytest.raises(JobError, match="has changed since"):
        find_adapter("tuned", "sha256:0", ".")
    with pytest.raises(JobError, match="no such folder"):
        find_adapter("gone", None, ".")


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--full"]])
def test_a_lower_precision_reports_the_loss_before_and_after(options):
    stage("base", "first", "--lr=0.02", *options)
    loss = Source.find("first").weights().metrics["test_loss"]
    screen = finetune("--bits=4", "--dry-run", arguments="first chats.jsonl")[1]
    before, after = map(float, re.search(r"goes from (\S+) to (\S+)\. ", screen).groups())
    assert after != before == pytest.approx(loss, rel=1e-3)


@pytest.mark.slow
@pytest.mark.processes
def test_three_objectives_in_4_bits_keep_what_the_first_has_learned(tmp_path):
    write(tmp_path, *PAIRS, name="pairs.jsonl")
    stage("base", "sft", "--bits=4", "--lr=0.05", "--full-modules=lm_head,input_layernorm")
    summary, _ = stage("sft", "dpo", STILL, "--lora=12", data="pairs.jsonl")
    assert summary["metrics"]["margin"] == pytest.approx(0, abs=1e-5)  # The reference is `sft`.
    stage("dpo", "grpo", STILL, "--reward=regex:.*u.*", "--max-new-tokens=4", "--group-size=2")
    assert_same("sft", "grpo")
    assert "can erase" in export("grpo", "--merge")
    assert_same("sft", "grpo-merged", 1e-4)


def test_an_adapter_with_a_tied_module_opens_without_the_warning_of_peft(recwarn):
    tie_base()
    save_peft(modules_to_save=["lm_head"])
    recwarn.clear()
    apply_adapter(load_base(), Path("tuned"))
    assert not [each for each in recwarn if "ensure_weight_tying" in str(each.message)]


def planned_job(model, *options):
    return load_job(finetune("--dry-run", *options, arguments=f"{model} chats.jsonl")[0]["job"])


@torch.no_grad()
def shard_logprobs(shard):
    positions = torch.arange(TOKENS.shape[1])
    hidden = shard.run_blocks(shard.embed(TOKENS[0], positions), positions)
    return shard.logprobs(hidden, positions, TOKENS[0])


def own_logprobs(model):
    return logits(model)[0].log_softmax(1).gather(1, TOKENS.T)[:, 0]


@pytest.mark.slow
def test_the_reference_is_the_model_as_the_stage_found_it():
    from coterie.data.pretrained.weights import ModelSource
    from coterie.llm.training.start_adapter import StartAdapter
    from coterie.llm.training.trained_weights import with_targets
    from coterie.model_split import Shard

    tuned = save_peft(modules_to_save=["lm_head"])
    job = planned_job("tuned", "--reward=regex:a", "--full-modules=embed_tokens")
    job = job.model_copy(update={"task": with_targets(job.task, ".")})
    values = ModelSource.of(job.task, ".").to_json()
    values["adapter"] = json.loads(json.dumps(StartAdapter.of(job.task, ".").to_json()))
    shard = ObjectiveTask.build_shard(job, values, Shard(0, 1, True), 32, "cpu")
    for each in shard.trained_parameters().values():
        each.detach().add_(0.1 * torch.randn_like(each))
    trained = shard_logprobs(shard)
    shard.use_adapter(False)
    torch.testing.assert_close(shard_logprobs(shard), own_logprobs(tuned))
    shard.use_adapter(True)
    assert shard_logprobs(shard).equal(trained)
    assert not trained.allclose(own_logprobs(tuned))


@pytest.mark.slow
@pytest.mark.processes
def test_a_teacher_keeps_its_adapter_and_its_bits():
    stage("base", "wise", "--bits=4", "--lr=0.05")
    summary, _ = stage("base", "student", "--teacher=wise", "--max-new-tokens=4")
    job = load_job(Path(summary["folder"], "job.yaml"))
    assert job.task.distillation.teacher_revision.startswith("sha256:")
    teacher = TeacherModel.of(job.task, ".", 16)
    values = {"source": teacher.source.to_json(), "adapter": teacher.adapter.to_json()}
    bits = job.task.distillation.teacher_bits
    shard = ObjectiveTask.build_shard(
        job, {IS_TEACHER: True, **values}, teacher.size.whole, bits, "cpu"
    )
    torch.testing.assert_close(shard_logprobs(shard), own_logprobs("wise"), rtol=0, atol=2e-3)
    assert not shard_logprobs(shard).allclose(own_logprobs("base"), rtol=0, atol=2e-2)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("options", [["--stages=2"], []], ids=["split", "whole"])
def test_several_agents_start_from_the_adapter(options):
    config = transformers.AutoConfig.from_pretrained("base", num_hidden_layers=2)
    transformers.LlamaForCausalLM(config).save_pretrained("base")
    tuned = save_peft(modules_to_save=["embed_tokens", "input_layernorm"])
    stage("tuned", "next", STILL, "--agents=2", *options)
    assert_same("next", tuned)


@pytest.mark.filterwarnings("ignore:.*ensure_weight_tying")
def test_full_modules_have_the_loss_and_gradient_of_peft():
    tie_base()
    job = planned_job("base", f"--full-modules={','.join(FULL)}", "--set=task.precision=float32")
    task = LanguageModel("own", job.task, ".")
    model = task.build()
    config = peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", modules_to_save=FULL)
    expected = peft.get_peft_model(load_base(), config)
    own, theirs = adapter_weights(model), adapter_weights(expected)
    assert own.keys() == theirs.keys()
    for name in (name for name in own if ".lora_" in name):
        theirs[name].detach().copy_(own[name].detach().normal_(std=0.1))
    batch = task.fetch([0])
    inputs = {key: torch.tensor(batch.data[0][key])[None].long() for key in ("input_ids", "labels")}
    losses = task.loss(model, batch), expected(**inputs).loss
    torch.testing.assert_close(*losses)
    sum(losses).backward()
    torch.testing.assert_close(*({n: each[n].grad for n in own} for each in (own, theirs)))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*ensure_weight_tying")
@pytest.mark.parametrize("modules", [FULL, ["embed_tokens"], ["lm_head", "norm"]], ids=",".join)
def test_full_modules_are_resumed_served_and_exported(modules):
    tie_base(torch.bfloat16)
    options = ("--lr=0.02", f"--full-modules={','.join(modules)}", "--set=task.precision=float32")
    stage("base", "full", *options)
    stage("base", "full", *options, "--steps=4", "--resume")
    export("full")
    export("full", "--merge")
    assert_same(
        "full", peft.PeftModel.from_pretrained(load_base(dtype="float32"), "full-huggingface")
    )
    assert_same("full", transformers.AutoModelForCausalLM.from_pretrained("full-merged"), 1e-4)
    expected = coterie.load("full").generate(TOKENS, max_new_tokens=3, do_sample=False)
    for bits in (None, 16, 8):
        request = Request(tuple(TOKENS[0].tolist()), Sampling(0), 3)
        tokens = [each.token for each in load_engine("full", bits=bits).stream(request)]
        assert tokens == expected[0, TOKENS.shape[1] :].tolist()
    with pytest.raises(JobError, match="whole modules"):
        common_base([Source.find("full"), Source.find("base")])


@pytest.mark.slow
@pytest.mark.processes
def test_generators_follow_the_full_modules():
    modules = f"--full-modules={','.join(FULL)}"
    options = ("--reward=regex:[^a-z]*", "--max-new-tokens=4", "--exact", "--lr=0.1", "--steps=4")
    stage("base", "grpo", modules, *options)  # The run compares its generator with its learner.
    assert not logits("grpo").allclose(logits("base"), atol=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "problem"), [("head", "no such module"), ("layers", "block")])
def test_a_wrong_full_module_is_refused(name, problem):
    assert problem in finetune(f"--full-modules={name}", "--dry-run")[0]["error"]


@pytest.mark.slow
def test_from_starts_where_a_run_ended_and_records_it(base_model):
    stage("base", "first", "--lr=0.05")
    stage("base", "second", "--from=first", STILL)
    assert_same("first", "second")
    assert read_parent(Path("runs/second")).folder == str(Path("runs/first").resolve())


@pytest.mark.slow
def test_a_later_stage_scores_no_prompt_that_an_earlier_one_has_trained_on(base_model):
    def write_chats(numbers, response):
        records = ({"prompt": f"{n}?", "response": response} for n in numbers)
        Path("few.jsonl").write_text("\n".join(map(json.dumps, records)))

    write_chats(range(20), "No")
    stage("base", "first", "--validation=0", "--no-compare", data="few.jsonl")
    write_chats(reversed(range(22)), "Yup")
    _, screen = stage("first", "second", "--validation=0.5", "--no-compare", data="few.jsonl")
    assert "20 for training and 2 for validation" in screen
    pairs = ({**PAIRS[0], "prompt": f"{n}?"} for n in range(8))
    Path("pairs.jsonl").write_text("\n".join(map(json.dumps, pairs)))
    summary, _ = finetune("--validation=0.5", arguments="second pairs.jsonl")
    assert "already been trained on all" in summary["error"]
    _, screen = stage("second", "third", data="pairs.jsonl")
    assert "Nothing is held out, so these scores come from" in " ".join(screen.split())
    assert load_job("runs/third/job.yaml").task.validation == 0
