"""Stops a script while it trains, resumes it, and tells which parts of it have run."""

import signal

FRAME = """
import os, pathlib, time, torch
def note(word):
    with open(os.path.join(os.environ["NOTES"], word), "a") as file:
        file.write(".")
def dawdle():
    note("steps")
    if os.path.exists(os.path.join(os.environ["NOTES"], "slow")):
        time.sleep(0.1)
torch.manual_seed(0)
x = torch.randn(64, 2)
{set_up}
try:
    train()
except KeyboardInterrupt:
    note("caught")
    raise
finally:
    note("finally")
note("ending")
torch.save([each.detach() for each in model.parameters()], os.environ["NOTES"] + "/weights.pt")
"""


def write_script(desk, monkeypatch, set_up):
    """`set_up` defines `model`, and a function `train` that calls `dawdle` in every step."""
    (notes := desk.folder / "notes").mkdir()
    monkeypatch.setenv("NOTES", str(notes))
    (desk.folder / "small.py").write_text(FRAME.format(set_up=set_up))
    return notes


def counts(notes):
    """Return how many processes have caught the interrupt, cleaned up and reached the ending."""
    files = [notes / word for word in ("caught", "finally", "ending")]
    return [len(file.read_text()) if file.exists() else 0 for file in files]


def start(desk, num_agents, *options):
    options = "--agents", num_agents, "--set", "agents.use_all=true", "--exact", *options
    return desk.start("run", *options, "--runs", desk.runs, "small.py")


def stop_and_resume(desk, notes, num_agents, how):
    """Return the counts after the stop, and after the resume."""
    (notes / "slow").touch()
    run = start(desk, num_agents)
    desk.await_event(lambda event: event["kind"] == "progress" and event["steps"])
    if how == "stop":
        desk.run("stop", "small", "--runs", desk.runs)
    else:
        run.send_signal(getattr(signal, how))
    stopped = desk.finish(run)
    assert stopped.code == 130, stopped.err
    assert "Traceback" not in stopped.err
    assert not [event for event in desk.events() if event.get("state") == "lost"]
    assert not desk.await_empty()
    after_stop = counts(notes)
    (notes / "slow").unlink()
    resumed = desk.finish(start(desk, num_agents, "--resume"))
    assert resumed.code == 0, resumed.err
    return after_stop, counts(notes)
