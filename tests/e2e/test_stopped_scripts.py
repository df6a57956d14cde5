"""Signals and `coterie stop` interrupt a script's processes as they would under plain Python."""

import signal

import pytest

from tests.support.stopped_scripts import counts, start, stop_and_resume, write_script

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LOOP = """
def train():
    for epoch in range(10):
        for batch in loader:
            dawdle()
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
"""
PREPARED = """
import coterie
model = torch.nn.Linear(2, 1)
parts = model, torch.optim.SGD(model.parameters(), 0.01), torch.utils.data.DataLoader(x, 4)
model, optimizer, loader = coterie.join().prepare(*parts)
"""
RANKS = """
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(x, 2, sampler=torch.utils.data.DistributedSampler(x))
"""
LONG_ENDING = """
print("in the ending", flush=True)
while not os.path.exists("go"):
    time.sleep(0.05)
time.sleep(1)
"""


@pytest.mark.parametrize(
    ("set_up", "num_agents", "how"),
    [
        (PREPARED, 2, "SIGINT"),
        (PREPARED, 2, "SIGTERM"),
        (PREPARED, 1, "stop"),
        (RANKS, 2, "SIGINT"),
        (RANKS, 2, "SIGTERM"),
    ],
    ids=["Ctrl-C", "SIGTERM", "stop", "ranks Ctrl-C", "ranks SIGTERM"],
)
def test_only_the_resumed_script_runs_its_ending(desk, monkeypatch, set_up, num_agents, how):
    notes = write_script(desk, monkeypatch, set_up + LOOP)
    stopped, resumed = stop_and_resume(desk, notes, num_agents, how)
    num_unwound = 0 if how == "SIGTERM" else num_agents
    assert stopped == [num_unwound, num_unwound, 0]
    assert resumed == [num_unwound, num_unwound + num_agents, num_agents]


@pytest.mark.parametrize("set_up", [PREPARED, RANKS], ids=["shared", "ranks"])
def test_a_stop_during_the_ending_leaves_nothing_to_resume(desk, monkeypatch, set_up):
    notes = write_script(desk, monkeypatch, set_up + LOOP)
    with (desk.folder / "small.py").open("a") as script:
        script.write(LONG_ENDING)
    run = start(desk, 1)
    desk.await_event(lambda event: "in the ending" in event.get("text", ""))
    run.send_signal(signal.SIGINT)
    (desk.folder / "go").touch()
    finished = desk.finish(run)
    assert (finished.code, counts(notes)) == (0, [0, 1, 1]), finished.err
