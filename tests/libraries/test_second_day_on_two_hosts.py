"""A machine that has paired once works for every later run, branch and resume, with no copy."""

import re

import pytest

from tests.support.image_jobs import write_images
from tests.support.llm.chats import write
from tests.support.llm.hub_cache import save_model
from tests.support.private_network import CODE, private_network

pytestmark = [pytest.mark.processes, pytest.mark.slow]
SCRIPT = """
import json, sys, torch, coterie

settings = json.load(open(sys.argv[1]))
me, model = coterie.join(), torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.arange(320.0).reshape(80, 4) / 320, batch_size=8)
optimizer = torch.optim.SGD(model.parameters(), lr=settings["lr"])
model, optimizer, loader = me.prepare(model, optimizer, loader)
for epoch in range(settings["epochs"]):
    for inputs in loader:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
"""
ON_BOTH = "--invite --set agents.use_all=true"
# The first command, the branch, and a run that is stopped.
COMMANDS = {
    "table": (
        f"train rows.csv --label y --name first --epochs 1 {ON_BOTH}",
        f"train rows.csv --from first --name branch --lr 0.0001 --epochs 1 {ON_BOTH}",
        f"train rows.csv --label y --name long --epochs 100000 {ON_BOTH}",
    ),
    "images": (
        f"train photos --name first --epochs 1 {ON_BOTH}",
        f"train photos --from first --name branch --lr 0.0001 --epochs 1 {ON_BOTH}",
        f"train photos --name long --epochs 100000 {ON_BOTH}",
    ),
    "language model": (
        f"finetune base chats.jsonl --name first --steps 2 {ON_BOTH}",
        f"finetune base chats.jsonl --from first --name branch --lr 0.0001 --steps 2 {ON_BOTH}",
        f"finetune base chats.jsonl --name long --steps 100000 {ON_BOTH}",
    ),
    "script": (
        f"run {ON_BOTH} --input short.json loop.py short.json",
        f"run {ON_BOTH} --from loop --name branch --input short.json loop.py short.json",
        f"run {ON_BOTH} --name long --input long.json loop.py long.json",
    ),
}


def write_project(folder):
    rows = (f"{n},{n * 7 % 11},{'ab'[n % 2]}" for n in range(200))
    (folder / "rows.csv").write_text("\n".join(["u,v,y", *rows]))
    write_images(str(folder / "photos"), num=20)
    save_model(folder / "base")
    write(folder, *({"text": f"{n} plus one is {n + 1}"} for n in range(40)))
    (folder / "loop.py").write_text(SCRIPT)
    (folder / "short.json").write_text('{"lr": 0.01, "epochs": 1}')
    (folder / "long.json").write_text('{"lr": 0.01, "epochs": 100000}')


@pytest.mark.parametrize("kind", COMMANDS)
def test_each_step_is_one_command(tmp_path, kind):
    first, branch, long = (command.split() for command in COMMANDS[kind])
    with private_network(tmp_path, "owner", "laptop") as (owner, laptop):
        write_project(owner.folder)
        run = owner.start(*first)
        laptop.start("join", run.await_output(CODE)[1], "--stay", "--accept-code")
        assert run.wait() == 0, run.output
        for output in (run.output, owner.run(*branch)):
            assert re.search("ready +laptop", output), output
        for command in (long, ["resume", "long"]):
            run = owner.start(*command)
            run.await_output("ready +laptop")
            run.await_output("progress")
            owner.run("stop", "long")
            assert run.wait() == 130, run.output
            assert "no longer waits" not in run.output
        assert not any(laptop.folder.iterdir())
