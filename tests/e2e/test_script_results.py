"""Real agents show all of a script's output once, and keep its step count after a failure."""

import json

import pytest

pytestmark = pytest.mark.processes

AGENTS = ("--agents", 2, "--exact", "--set", "agents.use_all=true", "--json")
SETUP = """
import atexit, ctypes, io, logging, os, sys, torch, coterie
torch.manual_seed(0)
me, model = coterie.join(), torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = torch.utils.data.DataLoader(torch.ones(160, 4), 8)
"""
PRINTS = r"""
sys.stdout.reconfigure(encoding="utf-8")
print("<before>\n")
logging.getLogger("torch").warning("<earlier handler>")
atexit.register(print, "<exit handler>")
model, optimizer, loader = me.prepare(model, optimizer, loader)
for batch in loader:
    model(batch).mean().backward()
    optimizer.step()
    sys.stderr.write("\rbar")
sys.stderr.write("\n")
logging.warning("<logging>")
os.system("echo '<child>'")
ctypes.PyDLL(None).puts(b"x" * 300_000 + b"<C code>")
print("<unfinished>", end="")
sys.stdout = io.TextIOWrapper(sys.stdout.buffer)
"""
COUNTS = """
model, optimizer, loader = me.prepare(model, optimizer, loader)
for step, batch in zip(range(15), loader):
    if me.name == "agent-1" and step == 6 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
    optimizer.param_groups[0]["lr"] = 0.01 * (15 - step)
    optimizer.zero_grad()
    model(batch).mean().backward()
    optimizer.step()
torch.manual_seed(0)
print(f"moved by {(torch.nn.Linear(4, 1).bias - model.bias).item():.4f}")
"""
CRASH = """
import faulthandler, os, resource
from coterie.machine.console.output_capture import capture_output
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
with capture_output(lambda stream, data: None):
    faulthandler.enable()
    os.dup2(os.open("own.log", os.O_WRONLY | os.O_CREAT), 1)
    print("redirected", flush=True)
    os.abort()
"""


@pytest.mark.slow
def test_all_output_is_shown_once(desk):
    (desk.folder / "small.py").write_text(SETUP + PRINTS)
    end = desk.run("run", *AGENTS, "small.py")
    assert (end.code, json.loads(end.out)["steps"]) == (0, 20), end.err
    log = (desk.runs / "small/agent-1.log").read_text()
    for kind in (
        "before",
        "earlier handler",
        "exit handler",
        "logging",
        "child",
        "C code",
        "unfinished",
    ):
        assert (end.err.count(f"<{kind}>"), log.count(f"<{kind}>")) == (1, 1), kind
    lines = [event["text"] for event in desk.events() if event["kind"] == "said"]
    assert (lines.count(""), lines.count("bar"), lines[-1]) == (1, 1, "<exit handler>")


def test_a_crash_and_a_redirection_keep_their_output(desk):
    end = desk.finish(desk.python("-c", CRASH))
    assert "Fatal Python error" in end.err
    assert (desk.folder / "own.log").read_text() == "redirected\n"


@pytest.mark.slow
def test_a_schedule_by_a_loop_index_survives_a_failure(desk):
    (desk.folder / "small.py").write_text(SETUP + COUNTS)
    end = desk.run("run", *AGENTS, "small.py")
    assert (end.code, end.answer["steps"]) == (0, 15), end.err
    assert (desk.folder / "killed").exists()
    assert end.err.count("moved by 1.2000") == 1


@pytest.mark.slow
def test_a_joined_agent_starts_its_script_again_too(desk):
    (desk.folder / "small.py").write_text(SETUP + COUNTS)
    run = desk.start("run", *AGENTS, "--set", "agents.remote=1", "small.py")
    endpoint = desk.await_event(lambda event: event["kind"] == "run")["endpoint"]
    key = desk.runs / "small/join.key"
    joined = desk.run("join", endpoint, "--key", key, "--name", "pi", "--threads", 1)
    end = desk.finish(run)
    assert (end.code, joined.code) == (0, 0), end.err + joined.err
    assert joined.out.count("joined the run") == 2
    assert end.err.count("moved by 1.2000") == 1
