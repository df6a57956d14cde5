"""Machines join by code through the real commands, on a network that no packet can leave."""

import json
import re

import pytest
import yaml

from tests.support.desk import JOB, TASK
from tests.support.private_network import CODE, SOURCES, private_network

pytestmark = [pytest.mark.processes, pytest.mark.slow]
SCRIPT = """
import coterie, shop, torch

me, model = coterie.join(), shop.net()
loader = torch.utils.data.DataLoader(shop.samples(), batch_size=64)
model, optimizer, loader = me.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
for inputs, targets in loader:
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(inputs), targets).backward()
    optimizer.step()
"""


def write_job(host, code=TASK, **changes):
    job = {**JOB, "agents": {"local": 1, "use_all": True}, **changes}
    (host.folder / "shop.py").write_text(code)
    (host.folder / "job.yaml").write_text(yaml.safe_dump({k: v for k, v in job.items() if v}))


def test_a_machine_returns_with_its_code_after_a_failed_join(tmp_path):
    with private_network(tmp_path, "owner", "laptop", "other") as (owner, laptop, other):
        write_job(owner, f"{TASK}\nimport extra_package")
        for host in (owner, laptop):
            host.env["PYTHONPATH"] = f"{SOURCES}:{host.home}"
        (owner.home / "extra_package.py").touch()
        run = owner.start("train", "job.yaml", "--invite")
        code = run.await_output(CODE + " --accept-code")[1]
        assert "--accept-code" in laptop.run("join", *code.upper().split("-"), exit_code=2)
        assert "already been used" in other.run("join", code, exit_code=2)
        failed = laptop.start("join", code, "--accept-code")
        failed.wait()
        assert "extra_package" in failed.output
        (laptop.home / "extra_package.py").touch()
        laptop.run("join", code, "--accept-code")
        assert run.wait() == 0, run.output
        assert "agent-0 and laptop train" in run.output
        codes = re.findall(CODE, run.output)
        stored = b"".join(p.read_bytes() for p in owner.disk.rglob("*") if p.is_file())
        assert len(codes) == 2
        assert not any(each.encode() in stored for each in codes)
        assert "has ended" in laptop.run("join", code, exit_code=2)


@pytest.mark.parametrize("has_address", [False, True], ids=["discovered-ipv6", "explicit"])
def test_a_machine_stays_for_later_runs_and_after_a_reboot(tmp_path, has_address):
    with private_network(tmp_path, "owner", "laptop", ipv6=not has_address) as (owner, laptop):
        write_job(owner)
        at = ["--at", f"{owner.address}:7391"] if has_address else []
        laptop.env = owner.env = {"COTERIE_DISCOVERY": "off"} if has_address else {}
        run = owner.start("up", "job.yaml", "--invite", "--agents", 0)
        staying = laptop.start("join", run.await_output(CODE)[1], "--stay", "--accept-code", *at)
        staying.await_output("Waiting for the next run")
        assert run.wait() == 0, run.output
        resumed = ("--resume", "--set", "until.steps=40", "--invite")
        assert "laptop trains alone" in owner.run("train", "runs/small/job.yaml", *resumed)

        laptop.power_off()
        staying = laptop.start("join", "--stay")
        server = owner.start("serve", "small", "--invite")
        server.await_output("laptop ready")
        assert owner.shell("ss -Hltn sport = 8080").split()[3] == "127.0.0.1:8080"
        assert "laptop joins the runs" in owner.run("pairings")
        owner.run("pairings", "--revoke", "laptop")
        staying.process.terminate()
        assert staying.wait() == 0
        server.await_output("laptop (lost|left)")

        staying = laptop.start("join", "--stay")
        staying.await_output("has been revoked there")
        laptop.run("pairings", "--revoke", "owner")
        assert staying.wait() == 0


def test_a_script_invites(tmp_path):
    with private_network(tmp_path, "owner", "laptop") as (owner, laptop):
        write_job(owner)
        (owner.folder / "loop.py").write_text(SCRIPT)
        run = owner.start("run", "--invite", "--agents", 0, "--json", "loop.py")
        laptop.run("join", run.await_output(CODE)[1], "--accept-code")
        assert run.wait() == 0, run.output
        assert json.loads(run.output.splitlines()[-1])["steps"] == 8


CONFIGURED = f"""
import json, os, sys
print("rate", json.load(open(sys.argv[1]))["lr"], os.environ["DEPTH"], os.environ["PASS"])
{SCRIPT}
with open("rate.txt", "w") as file:
    file.write(open(sys.argv[1]).read() + os.environ["DEPTH"])
"""


def test_a_paired_machine_gets_the_files_and_variables_of_each_run(tmp_path):
    with private_network(tmp_path, "owner", "laptop") as (owner, laptop):
        write_job(owner)
        (owner.folder / "loop.py").write_text(CONFIGURED)
        (owner.folder / "diary.txt").write_text("not for the laptop")
        (owner.folder / "rate.json").write_text('{"lr": 1}')
        owner.env["PASS"] = "open-sesame"
        options = ["--invite", "--input", "rate.json", "--env", "DEPTH=3", "--secret", "PASS"]
        run = owner.start("run", *options, "loop.py", "rate.json")
        code = run.await_output(CODE)[1]
        assert "needs the same rate.json" in laptop.run("join", code, exit_code=2)
        staying = laptop.start("join", run.await_output(CODE, 2)[1], "--stay", "--accept-code")
        assert run.wait() == 0, run.output + staying.output
        assert "rate 1 3 ***" in run.output
        assert re.search("ready +laptop", run.output)

        (owner.folder / "rate.json").write_text('{"lr": 2}')
        owner.run("run", *options, "--agents", 0, "loop.py", "rate.json")
        assert (owner.folder / "rate.txt").read_text() == '{"lr": 2}3'
        staying.await_output("Waiting for the next run", 2)
        for host, private in ((owner, b"open-sesame"), (laptop, b"not for the laptop")):
            files = (path for path in host.disk.rglob("*") if path.is_file())
            assert not [path for path in files if private in path.read_bytes()]
        assert not any(laptop.folder.iterdir())


def test_each_guest_of_a_federation_gets_its_own_key(tmp_path):
    with private_network(tmp_path, "owner", "ann", "bob") as (owner, *guests):
        federation = {"guests": ["ann", "bob"]}
        write_job(owner, agents=None, strategy=None, federation=federation, until={"rounds": 2})
        run, joins = owner.start("federate", "job.yaml", "--invite"), []
        for count, guest in enumerate(guests, 1):
            code = run.await_output(CODE, count)[1]
            assert "again with --data" in guest.run("join", code, exit_code=2)
            (guest.folder / "shop.py").write_text(TASK)
            (guest.folder / "data.yaml").write_text("train: shop:samples")
            joins.append((guest, code))
        commands = [g.start("join", code, "--data", "data.yaml", "--yes") for g, code in joins]
        assert [each.wait() for each in (*commands, run)] == [0, 0, 0], run.output
        assert all(list(guest.folder.glob(f"runs/small-{guest.name}-*")) for guest in guests)
