"""Takes a run with two agents through a killed coordinator, Ctrl-C and a resume."""

from coterie.runs.log.audit import audit

AGENTS = {"local": 2, "use_all": True}


def await_step(desk, after_seq=0):
    return desk.await_event(lambda e: e["kind"] == "committed" and e["seq"] > after_seq)


def kill_and_interrupt(desk, kill, press_ctrl_c):
    """`kill` takes the coordinator's process, and `press_ctrl_c` that of the command."""
    desk.job(agents=AGENTS, until={"steps": 10**6})
    run = desk.start("train", "job.yaml", "--json")
    await_step(desk)
    kill(desk.coordinator())
    await_step(desk, desk.await_event(lambda event: event.get("state") == "returned")["seq"])
    press_ctrl_c(run)
    stopped = desk.finish(run)
    assert stopped.code == 130, stopped.err
    assert (desk.runs / f"small/checkpoints/step-{stopped.answer['steps']}").is_dir()
    assert not (desk.runs / "small/.in-use").exists()
    assert not desk.await_empty()
    return stopped.answer["steps"]


def resume(desk, num_steps):
    resumed = desk.run("train", "job.yaml", "--resume", "--json", f"--set=until.steps={num_steps}")
    assert (resumed.code, resumed.answer["steps"]) == (0, num_steps), resumed.err
    assert audit(desk.events()).is_exact
