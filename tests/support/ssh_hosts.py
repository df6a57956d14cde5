"""A pool on a private network, with hosts that have only an SSH server, Python and PyTorch.

The hosts' user is not root. Their pip finds wheels that are packed from this environment.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
import venv
import zipfile
from contextlib import contextmanager, suppress
from importlib import metadata
from pathlib import Path

import psutil
import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import coterie
from coterie.pool.queue import Queue
from tests.support.desk import JOB, TASK
from tests.support.private_network import SOURCES, private_network

SSHD = "/usr/sbin/sshd"
UID = 4242
HOME = "/mnt/my home"
SETTINGS = f"""
HostKey /run/host_key
UsePAM no
StrictModes no
SetEnv "PATH={HOME}/env/bin:/usr/bin:/bin" PIP_NO_INDEX=1 PIP_FIND_LINKS=/mnt/wheels
"""


class Desk:
    """The pool's host, whose installation of Coterie can be replaced."""

    def __init__(self, host):
        self.host = host
        self.run = host.run
        self.folder = host.folder
        self.site = host.home / "site-packages"
        self.queue = Queue(host.home / ".config/coterie/pool")
        host.env["PYTHONPATH"] = str(self.site)
        (self.folder / "shop.py").write_text(TASK)
        self.install()

    def install(self, version=coterie.__version__, sources=SOURCES):
        shutil.copytree(sources / "coterie", self.site.with_name("new") / "coterie")
        (info := self.site.with_name("new") / f"coterie-{version}.dist-info").mkdir()
        lines = ["Metadata-Version: 2.1", "Name: coterie", f"Version: {version}"]
        lines += [f"Requires-Dist: {each}" for each in metadata.requires("coterie")]
        (info / "METADATA").write_text("\n".join(lines))
        shutil.rmtree(self.site, ignore_errors=True)
        info.parent.rename(self.site)

    def start_pool(self, *options, listen="127.0.0.1:7391"):
        self.pool = self.host.start("pool", "--listen", listen, *options)
        self.pool.await_output("The pool is running")

    def job(self, name, num_epochs):
        """Write a job whose epochs each wait for four seconds."""
        task = JOB["task"] | {"train": {"call": "shop:from_disk", "with": {"ms_per_sample": 8}}}
        values = {"name": name, "task": task, "until": {"epochs": num_epochs}}
        text = yaml.safe_dump(JOB | values | {"checkpoint_every_s": 2})
        (self.folder / f"{name}.yaml").write_text(text)
        return f"{name}.yaml"

    def wait_until(self, is_reached, timeout_s=400):
        deadline_s = time.monotonic() + timeout_s
        while not is_reached():
            assert time.monotonic() < deadline_s, self.run("queue") + self.pool.output
            time.sleep(0.2)

    def await_progress(self, name):
        before = self.queue.find(name)[0].fraction or 0
        self.wait_until(lambda: (self.queue.find(name)[0].fraction or 0) > before)

    def kill_tunnels(self):
        for process in processes(self.host):
            with suppress(psutil.Error):
                if process.name() == "ssh":
                    process.kill()


def processes(host):
    """Return the processes of a host, except the one that holds it and its SSH listener."""
    namespace = Path(f"/proc/{host.pid}/ns/net").readlink()
    found = []
    for each in psutil.process_iter():
        with suppress(OSError, psutil.Error):
            is_inside = Path(f"/proc/{each.pid}/ns/net").readlink() == namespace
            if is_inside and each.pid != host.pid and "[listener]" not in str(each.cmdline()):
                found.append(each)
    return found


def reboot(host, *options):
    host.power_off()
    while host.shell("ss -Hltn sport = 22"):
        time.sleep(0.1)
    host.shell(" ".join([SSHD, "-f /run/sshd_config", *options]))


@contextmanager
def ssh_network(folder, *names):
    """Yield the desk, and one host for each name, which `ssh NAME` reaches from the desk."""
    if not Path(SSHD).exists():
        pytest.skip("This test needs the OpenSSH server.")
    with private_network(folder, "desk", *names) as (desk, *hosts):
        (keys := desk.home / ".ssh").mkdir()
        set_users(desk)
        desk.shell(f"ssh-keygen -q -t ed25519 -N '' -f {keys}/id_ed25519")
        present = _closure("torch") | {"pip"}
        offered = _closure("coterie") | {"orjson", "prometheus-client", "python-multipart"}
        _pack(offered - present - {"coterie"}, folder / "wheels")
        for host in hosts:
            _set_up(host, present, keys, folder / "wheels")
        yield Desk(desk), *hosts


def set_users(host):
    users = [f"root:*:0:0::{host.home}", f"me:*:{UID}:{UID}::{HOME}", "sshd:*:99:99::/run/sshd"]
    (host.disk / "passwd").write_text("".join(f"{each}:/bin/bash\n" for each in users))
    host.shell(f"mount --bind {host.disk}/passwd /etc/passwd")


def _set_up(host, packages, keys, wheels):
    venv.create(host.home / "env", symlinks=True)
    site = next(host.home.glob("env/lib/*/site-packages"))
    for package in map(metadata.distribution, packages):
        for top in {each.parts[0] for each in package.files} - {"..", "__pycache__"}:
            with suppress(FileExistsError):
                (site / top).symlink_to(package.locate_file(top))
    (host.home / ".ssh").mkdir()
    shutil.copy(keys / "id_ed25519.pub", host.home / ".ssh/authorized_keys")
    (host.home / ".bashrc").write_text("echo Welcome; printf 'No mail'")
    (host.disk / "sshd_config").write_text(SETTINGS)
    set_users(host)
    host_key = host.shell(
        "for each in /mnt /run /var/tmp; do mount -t tmpfs none $each; done",
        f"mkdir '{HOME}' /mnt/wheels /run/sshd",
        f"chown -hR {UID}:{UID} {host.home}",
        f"mount --bind {host.home} '{HOME}'; mount --bind {wheels} /mnt/wheels",
        f"cp {host.disk}/sshd_config /run",
        "ssh-keygen -q -t ed25519 -N '' -f /run/host_key; cat /run/host_key.pub",
    )
    with (keys / "known_hosts").open("a") as known, (keys / "config").open("a") as config:
        known.write(f"{host.address} {host_key}")
        config.write(f"Host {host.name}\n  HostName {host.address}\n  User me\n")
    if subprocess.call(["test", "-x", sys.executable], user=UID):
        pytest.skip("This test needs a Python that other users can run.")
    reboot(host)


def _closure(name):
    needs = map(Requirement, metadata.requires(name) or ())
    needs = [each.name for each in needs if not each.marker or each.marker.evaluate({"extra": ""})]
    return {canonicalize_name(name)}.union(*map(_closure, needs))


def _pack(names, folder):
    folder.mkdir()
    for name in names:
        package = metadata.distribution(name)
        tag = package.read_text("WHEEL").rpartition("Tag: ")[2].split()[0]
        path = folder / f"{name.replace('-', '_')}-{package.version}-{tag}.whl"
        with zipfile.ZipFile(path, "w") as wheel:
            for file in package.files:
                if file.parts[0] != ".." and file.suffix != ".pyc":
                    wheel.write(file.locate(), file.as_posix())
