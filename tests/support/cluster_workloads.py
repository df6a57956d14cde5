"""Five tiny workloads, which must give the same result on a cluster as on two local agents.

`write_project` fills a folder with the four `TRAININGS` and with `MODEL`, which can be served. It
needs Transformers, and downloads nothing. Each training uses SGD without dropout, so that the
division of a batch changes its weights only by rounding.
"""

import json
from dataclasses import dataclass

import torch
import yaml
from safetensors.torch import load_file
from typer.testing import CliRunner

from coterie.cli import app
from coterie.runs.log.event_log import read
from tests.support.desk import JOB, TASK, Desk

MODEL = "base"

DDP_SCRIPT = """
import os
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch.utils.data import DataLoader, DistributedSampler

import shop

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
data = shop.from_disk(ms_per_sample=2)
model = torch.nn.parallel.DistributedDataParallel(shop.net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=16, sampler=sampler)
for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for inputs, labels in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
os.makedirs("out", exist_ok=True)
rank = torch.distributed.get_rank()
Path(f"out/rank-{rank}.txt").write_text(str(torch.distributed.get_world_size()))
if rank == 0:
    save_file(model.module.state_dict(), "out/model.safetensors")
"""

TRAINER_SCRIPT = """
import torch
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

tokens = torch.randint(200, (128, 16), generator=torch.Generator().manual_seed(0))
data = [{"input_ids": row, "labels": row} for row in tokens]
arguments = TrainingArguments(
    "tuned", optim="sgd", learning_rate=0.5, per_device_train_batch_size=16, report_to=[]
)
trainer = Trainer(AutoModelForCausalLM.from_pretrained("base"), arguments, train_dataset=data)
trainer.train()
trainer.save_model("tuned")
"""


@dataclass(frozen=True)
class Training:
    """A job file or a script. Its run is named after it."""

    source: str
    outputs: tuple[str, ...] = ()  # the files that a script writes
    # Without these settings, the planner would leave such a small job to one agent.
    options: tuple[str, ...] = ("--set=strategy=all-reduce", "--set=agents.use_all=true")

    @property
    def name(self):
        return self.source.partition(".")[0]

    def run_locally(self, project):
        """Train on two local agents, and return the result."""
        desk = Desk(project)
        command = "run" if self.outputs else "train"
        try:
            done = desk.run(command, "--agents=2", *self.options, self.source)
        finally:
            desk.clear()
        assert done.code == 0, done.out + done.err
        return self.result(project / "runs" / self.name, project)

    def result(self, run, files):
        """Return what a script has written into the folder `files`, or the weights of a run."""
        if not self.outputs:
            return load_file(run / "best.safetensors")
        return {name: _read_output(files / name) for name in self.outputs}


TRAININGS = {
    "job": Training("small.yaml"),
    "ddp": Training("ddp.py", ("out/model.safetensors", "out/rank-0.txt", "out/rank-1.txt"), ()),
    "trainer": Training("trainer.py", ("tuned/model.safetensors",)),
    "fine-tuning": Training("chats.yaml"),
}


def write_project(folder, ddp_epochs=2):
    """Write all workloads into a new folder, and return it."""
    folder.mkdir(parents=True, exist_ok=True)
    job = {key: value for key, value in JOB.items() if key != "agents"}
    # In bfloat16, which some CPUs would choose, the rounding depends on the agents' shares.
    task = {"kind": "language_model", "model": MODEL, "precision": "float32"}
    fine_tuning = {
        "name": "chats",
        "task": task | {"train": "chats.jsonl"},
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.5}},
        "batch": 8,
        "until": {"epochs": 2},
    }
    chats = [{"question": f"{n} + {n}?", "answer": f"It is {2 * n}."} for n in range(80)]
    texts = {
        "shop.py": TASK,
        "small.yaml": yaml.safe_dump(job),
        "ddp.py": DDP_SCRIPT.replace("EPOCHS", str(ddp_epochs)),
        "trainer.py": TRAINER_SCRIPT,
        "chats.yaml": yaml.safe_dump(fine_tuning),
        "chats.jsonl": "".join(json.dumps(chat) + "\n" for chat in chats),
    }
    for name, text in texts.items():
        (folder / name).write_text(text, encoding="utf-8")
    _save_model(folder / MODEL)
    return folder


def assert_same_result(found, expected):
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)


def assert_no_sample_is_lost(run):
    done = CliRunner().invoke(app, ["audit", str(run)])
    assert done.exit_code == 0, done.output


def working_agents(run):
    """Return the names of the agents that have trained on samples, or have run a rank."""
    last = {event["kind"]: event for event in read(run / "events.jsonl")}
    if "ranks" in last:
        return {name for name, ranks in last["ranks"]["ranks"].items() if ranks}
    return {name for name, share in last["summary"]["shares"].items() if share > 0}


def _read_output(path):
    if path.suffix == ".safetensors":
        return load_file(path)
    return int(path.read_text())


def _save_model(folder):
    from tests.support.llm.chats import byte_tokenizer, transformers

    tokenizer = byte_tokenizer()
    tokenizer.save_pretrained(folder)
    config = transformers.LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=32,
        intermediate_size=32,
        num_attention_heads=2,
        num_hidden_layers=1,
        max_position_embeddings=128,
        bos_token_id=None,
        eos_token_id=tokenizer.eos_token_id,
    )
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
