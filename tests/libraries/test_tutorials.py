"""Run the commands of every tutorial and of the README's pool. `TUTORIALS` has each test's page.

The hosts have a network of their own, so fixed ports and discovery work as the pages say. Tiny
models in the first host's Hugging Face cache stand in for those of the Hub.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import sys
from pathlib import Path

import pytest
import torch

from tests.libraries.tiny_models import SIZES, bert, transformers
from tests.support.image_jobs import write_images
from tests.support.manual import EXAMPLES, ROOT, TUTORIALS, blocks
from tests.support.private_network import private_network
from tests.support.tutorial_reader import CODE, Reader, finish

pd = pytest.importorskip("pandas")
tokenizers = pytest.importorskip("tokenizers")
pytestmark = pytest.mark.processes

TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}<end>{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


@pytest.fixture
def reader(request, tmp_path, monkeypatch):
    name = request.node.name.removeprefix("test_")
    with private_network(tmp_path, "first", "second") as (first, second):
        monkeypatch.chdir(first.folder)
        page = ROOT / "README.md" if name == "readme" else TUTORIALS[name]
        reader = Reader(page, first, second)
        yield reader
    assert not reader.remaining, "The test has not run these commands of the tutorial."


def hub_folder(host, name):
    """Create the folder in which a host caches a model of the Hub."""
    cached, commit = (
        host.home / f".cache/huggingface/hub/models--{name.replace('/', '--')}",
        "0" * 40,
    )
    (cached / "refs").mkdir(parents=True)
    (cached / "refs" / "main").write_text(commit)
    return cached / "snapshots" / commit


@pytest.fixture
def language_model(reader):
    folder = hub_folder(reader.first, "HuggingFaceTB/SmolLM2-135M-Instruct")
    tokens = ["<end>", *map(chr, range(32, 127))]
    characters = tokenizers.Tokenizer(
        tokenizers.models.BPE({t: i for i, t in enumerate(tokens)}, [])
    )
    characters.decoder = tokenizers.decoders.Fuse()
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=characters, eos_token="<end>", chat_template=TEMPLATE
    ).save_pretrained(folder)
    sizes = SIZES | {"vocab_size": len(tokens), "max_position_embeddings": 256, "eos_token_id": 0}
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes)).save_pretrained(folder)


@pytest.fixture
def image_model(reader):
    folder = hub_folder(reader.first, "microsoft/resnet-50")
    config = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[8], depths=[1], num_labels=5)
    transformers.ResNetForImageClassification(config).save_pretrained(folder)
    processor = {"image_processor_type": "ConvNextImageProcessor", "size": 16}
    (folder / "preprocessor_config.json").write_text(json.dumps(processor))


@pytest.mark.slow
def test_fine_tuning(reader, language_model):
    reader.run("coterie examples")
    reader.run("python")
    assert blocks(reader.page, "json")[0] in Path("chats.jsonl").read_text()
    assert re.search(r"expected +The Zorbo", reader.run("coterie finetune"))
    assert reader.run("coterie chat", "Hello").strip()
    assert "<html" in reader.request(
        reader.start("coterie serve"), "curl -H 'Accept: text/html' http://127.0.0.1:8080"
    )
    reader.run("coterie train support.yaml --resume")
    run = reader.start("coterie train support.yaml --invite", "--epochs 1")
    reader.second.run("join", run.await_output(CODE)[0])
    finish(run)


@pytest.mark.slow
def test_rewards(reader, language_model):
    reader.run("python")
    assert re.search(r"sample +What is \d+ \+ \d+\? →", reader.run("coterie finetune", "--steps 1"))
    reader.run("coterie chat")
    assert "agent-0 learns; agent-0 generates" in reader.run("coterie explain")
    run = reader.start("coterie train")
    finish(reader.join(run))
    assert re.search(r"roles .*laptop", finish(run))


@pytest.mark.slow
def test_batch_inference(reader, language_model, tmp_path):
    from tests.libraries.sentence_models import save

    cached = hub_folder(reader.first, "sentence-transformers/all-MiniLM-L6-v2")
    shutil.copytree(save(tmp_path, bert("BertModel")), cached)
    pd.DataFrame({"id": [7, 3], "text": ["w3", "w4 w5"]}).to_parquet("corpus.parquet")
    reader.run("coterie predict")
    alone = pd.read_parquet("vectors.parquet")
    assert ([*alone], [*alone["id"]]) == (["id", "sentence_embedding"], [7, 3])
    run = reader.start("coterie predict", "--agents 0")
    finish(reader.join(run))
    finish(run)
    pd.testing.assert_frame_equal(pd.read_parquet("vectors.parquet"), alone, atol=1e-5)
    Path("prompts.jsonl").write_text(blocks(reader.page, "json")[0])
    reader.run("coterie predict")
    assert json.loads(Path("answers.jsonl").read_text())["finish_reason"]


@pytest.mark.slow
def test_tables(reader):
    rows = [
        f"{age},{job},{'high' if age > 45 else 'low'}"
        for age in range(17, 90)
        for job in ("clerk", "farmer", "nurse")
    ]
    Path("people.csv").write_text("\n".join(["age,job,income", *rows]))
    Path("new.csv").write_text("age,job\n20,clerk\n80,nurse\n")
    reader.run("coterie train")
    assert re.findall(r"(low|high),", reader.run("coterie predict")) == ["low", "high"]
    assert '"probability"' in reader.request(reader.start("coterie serve"))


def agents_that_trained(run):
    """Return the agents whose samples a run has committed."""
    events = map(json.loads, Path("runs", run, "events.jsonl").read_text().splitlines())
    leases = (event["leases"] for event in events if event["kind"] == "committed")
    return {agent for each in leases for agent, positions in each.items() if positions}


def edit_script(old, new):
    script = Path("train.py").read_text()
    assert old in script
    Path("train.py").write_text(script.replace(old, new))


@pytest.mark.slow
def test_pytorch_script(reader):
    edit_script("epochs(15)", "epochs(3)")
    assert "epoch 2: accuracy" in reader.run("python")
    assert "epoch 2: accuracy" in reader.run("coterie run --agents 2")
    assert agents_that_trained("train") == {"agent-0", "agent-1"}
    script, scoring = blocks(reader.page, "python")
    Path("train.py").write_text(f"{script.replace('epochs(15)', 'epochs(5)')}    {scoring}")
    resumed = reader.run("coterie run --agents 1 --resume")
    assert re.findall(r"epoch (\d): accuracy", resumed) == ["3", "4"]
    assert Path("runs/train/best.safetensors").exists()


@pytest.mark.slow
def test_trainer_script(reader):
    edit_script("num_train_epochs=12", "num_train_epochs=2")
    outputs = [reader.run("python")]
    shutil.rmtree("classifier")
    outputs.append(reader.run("coterie run"))
    assert agents_that_trained("train") == {"agent-0", "agent-1"}
    plain, shared = (float(re.search(r"held-out loss: ([\d.]+)", text)[1]) for text in outputs)
    assert shared == pytest.approx(plain, abs=2e-3)
    transformers.ViTForImageClassification.from_pretrained("classifier")
    assert "agent-1" in reader.run("coterie explain")


@pytest.mark.slow
def test_second_machine(reader):
    reader.first.env["OMP_NUM_THREADS"] = "1"  # Both hosts share this machine's cores.
    reader.second.env["OMP_NUM_THREADS"] = "1"
    reader.run("coterie examples")
    run = reader.start("coterie train")
    reader.join(run)
    run.await_output(r"(agent-0 and laptop|laptop and agent-0) train")
    run.await_output(r" best ")
    reader.second.shell("ip link set eth0 down")
    run.await_output(r"agent-0 trains alone")
    reader.second.shell("ip link set eth0 up")
    run.await_output(r"rejoined +laptop")
    run.process.send_signal(signal.SIGINT)  # instead of waiting for all epochs
    assert run.wait() == 130, run.output
    assert agents_that_trained("digits-conv") == {"agent-0", "laptop"}
    assert blocks(reader.page, "text")[-1].splitlines()[0] in reader.run("coterie audit")


@pytest.mark.slow
def test_pool(reader):
    reader.join(reader.start("coterie pool")).await_output("Paired")
    reader.run("coterie examples")
    reader.run("coterie submit", "--epochs 10")
    reader.run("coterie submit", "--epochs 2")
    reader.run("coterie submit --priority high")
    assert re.search(r"urgent +high", reader.run("coterie queue"))
    reader.second.run(*reader.take("coterie pause").split()[1:])
    reader.run("coterie wait")
    assert "exactly once" in reader.run("coterie audit")


@pytest.mark.slow
@pytest.mark.cold  # At least one run on two hosts starts exactly as it does for users.
def test_readme(reader, language_model):
    (block,) = (each for each in blocks(reader.page, "sh") if each.startswith("coterie pool"))
    reader.remaining = block.splitlines()
    shutil.copytree(EXAMPLES, "examples")
    reader.first.env["PATH"] = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    pool = reader.start("coterie pool")
    reader.join(pool).await_output("Paired")
    reader.run("python")
    while reader.remaining[0].startswith("coterie submit"):
        reader.run("coterie submit")
    assert re.search(r"support +high", reader.run("coterie queue"))
    jobs = json.loads(reader.first.run("queue", "--all", "--json"))["jobs"]
    *finite, _server = sorted(each["id"] for each in jobs)
    reader.first.run("wait", *finite)
    assert "The best trial is" in reader.first.run("trials")
    reader.second.run(*shlex.split(reader.take("coterie pause"), comments=True)[1:])
    body = {"model": "support", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 2}
    line = f"curl http://127.0.0.1:8080/v1/chat/completions --json '{json.dumps(body)}'"
    assert '"finish_reason"' in reader.curl(line)


@pytest.mark.slow
def test_split_model(reader, language_model):
    reader.run("coterie examples")
    reader.run("python")
    run = reader.start("coterie finetune", "--steps 2")
    finish(reader.join(run))
    finish(run)
    assert "laptop holds" in reader.run("coterie explain")
    server = reader.start("coterie serve")
    reader.join(server)
    assert '"finish_reason"' in reader.request(server)
    assert "laptop holds" in server.output


@pytest.mark.slow
def test_images(reader, image_model):
    for folder in ("photos", "more_photos"):
        write_images(folder, ["cat", "dog"])
    shutil.copytree("more_photos/cat", "unsorted")
    pytest.importorskip("PIL.Image").open("unsorted/0.png").save("cat.jpg")
    reader.run("coterie train", "--epochs 2")
    reader.run("coterie train photos/ --model", "--epochs 2")
    reader.run("coterie predict")
    assert Path("predictions.csv").read_text().count(".png") == 5
    assert "accuracy" in reader.run("coterie evaluate")
    assert "cat.jpg" in reader.request(reader.start("coterie serve"))


@pytest.mark.slow
def test_federation(reader):
    reader.run("coterie examples")
    assert "accuracy" in reader.run("coterie federate")
    reader.cd()
    reader.run("python")
    owner = reader.start("coterie federate")
    owner.await_output("coterie join")
    guests = [reader.start("coterie join", "--yes") for _ in range(3)]
    for command in (*guests, owner):
        finish(command)
    assert "malignant," in reader.run("coterie predict")


@pytest.mark.slow
def test_reinforcement(reader):
    reader.run("coterie train", "--set until.steps=4")
    assert "over 100 episodes" in reader.run("coterie evaluate")
    assert "return:" in reader.run("python")
    output = reader.run("coterie train", "--set 'until={steps: 2}'")
    assert "collect each rollout together" in " ".join(output.split())
