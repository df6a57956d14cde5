"""A script that loads its own checkpoint gives the plain result after a failure or a resume."""

import signal

import pytest

from tests.support.own_checkpoint import results_in, script_with
from tests.support.paused_pool import until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

DIES = """if epoch == 5 and me.name == "{name}" and not os.path.exists("died"):
            os.system("touch died")
            os.kill(os.getpid(), 9)
"""
AWAITS_RETURN = """
        if me.name == "agent-1" and epoch >= 5:
            os.system("touch back")
        if me.name == "agent-0" and epoch >= 5 and not os.path.exists("back"):
            time.sleep(0.5)
"""
AWAITS_STOP = """if epoch >= 5 and os.path.exists("slow"):
            os.system("touch reached")
            time.sleep(0.3)
"""
SCRIPTS = {
    "restart": script_with(after_save=DIES.format(name="agent-0")),
    "return": script_with(after_step=DIES.format(name="agent-1") + AWAITS_RETURN),
    "resume": script_with(after_step=AWAITS_STOP),
}


def test_a_restart_puts_back_the_checkpoint_that_the_script_deletes_by_name(desk):
    slow = "time.sleep(0.3 * (epoch == 1))"
    script = script_with(after_step=slow, after_save=DIES.format(name="agent-0"))
    named = '[FOLDER / f"epoch-{epoch - 1}.pt"] * (epoch > 0)'
    (desk.folder / "small.py").write_text(script.replace('list(FOLDER.glob("epoch-*.pt"))', named))
    desk.finish(desk.python("small.py", "plain", 8))
    options = ["--set", "agents.use_all=true", "--set", "checkpoint_every_s=1.5"]
    finished = desk.run("run", "--agents", 2, "--exact", *options, "small.py", "shared", 8)
    assert finished.code == 0, finished.out + finished.err
    assert "The run continues from step-" in str(desk.events())
    assert results_in(desk.folder / "shared") == results_in(desk.folder / "plain")
    assert not [*desk.runs.rglob("rotated/*/*.pt")]


def test_a_restart_stops_if_another_program_has_copied_the_checkpoint(desk, tmp_path_factory):
    copies = """os.system(f"rm -f {FOLDER}/*.pt; cp last.pt {FOLDER}/epoch-{epoch}.pt")
        """
    script = script_with(after_save=copies + DIES.format(name="agent-0"))
    script = script.replace('FOLDER / f"epoch-{epoch}.pt")', '"last.pt")')
    (desk.folder / "small.py").write_text(script)
    folder = tmp_path_factory.mktemp("outside")
    words = "run", "--agents", 2, "--exact", "--set", "agents.use_all=true", "small.py", folder, 8
    finished = desk.run(*words)
    assert finished.code == 1
    assert "begins with other weights" in " ".join((finished.out + finished.err).split())
    assert results_in(folder)[0] == ["epoch-5.pt", "log.txt"]
    assert desk.run(*words).code == 0
    assert [line[0] for line in results_in(folder)[1]] == [*"01234567"]


@pytest.mark.parametrize("fault", SCRIPTS)
@pytest.mark.parametrize("num_earlier_epochs", [0, 2])
def test_a_checkpoint_outside_the_project(desk, tmp_path_factory, fault, num_earlier_epochs):
    plain, shared = (tmp_path_factory.mktemp(name) for name in ("plain", "shared"))
    (desk.folder / "plain.py").write_text(script_with())
    (desk.folder / "small.py").write_text(SCRIPTS[fault])
    for folder in (plain, shared) if num_earlier_epochs else ():
        desk.finish(desk.python("plain.py", folder, num_earlier_epochs))
    desk.finish(desk.python("plain.py", plain, 10))
    words = ["run", "--agents", 2, "--exact", "--set", "agents.use_all=true", "--runs", desk.runs]
    if fault == "resume":
        (desk.folder / "slow").touch()
        command = desk.start(*words, "small.py", shared, 10)
        until((desk.folder / "reached").exists)
        command.send_signal(signal.SIGINT)
        assert desk.finish(command).code == 130
        (desk.folder / "slow").unlink()
        words.append("--resume")
    finished = desk.run(*words, "small.py", shared, 10)
    assert finished.code == 0, finished.out + finished.err
    assert results_in(shared) == results_in(plain)
    assert (desk.folder / "back").exists() == (fault == "return")
    assert "cannot continue" not in str(desk.events())
