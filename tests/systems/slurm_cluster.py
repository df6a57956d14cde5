"""Starts Slurm's daemons on a login host and two nodes, which no packet can leave."""

import re
import shlex
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from tests.support.private_network import TIMEOUT_S, Host, private_network

NODES = ("node1", "node2")
ACTIVE_STATES = ("PENDING", "CONFIGURING", "RUNNING", "COMPLETING", "REQUEUED")
# Only these hosts can reach the daemons, so they need no authentication. Slurm kills a job whose
# processes use more memory than it has requested.
CONFIGURATION = """
ClusterName=tests
SlurmctldHost=login
SlurmUser=root
AuthType=auth/none
CredType=cred/none
AuthInfo=cred_expire=5
PluginDir={plugins}
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmdLogFile={folder}/slurmd-%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
JobAcctGatherType=jobacct_gather/linux
JobAcctGatherParams=UsePss,OverMemoryKill
JobAcctGatherFrequency=2
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
SlurmdTimeout=20
ReturnToService=2
NodeName=node[1-2] CPUs=4 RealMemory=8000
PartitionName=all Nodes=ALL Default=YES
"""
EXECUTE = "import os, sys; os.execvp(sys.argv[1], sys.argv[1:])"


@dataclass
class SlurmCluster:
    """All hosts see the folders that are outside their own disks, as on a shared file system."""

    programs: Path
    login: Host
    nodes: dict[str, Host]
    peak_bytes: int = 0  # the most resident memory that `await_end` has seen on one node

    def run(self, line):
        """Run a command on the login host, and return its output."""
        command = self.login.python("-c", EXECUTE, *shlex.split(line))
        assert command.wait() == 0, command.output
        return command.output

    def power_on(self, name):
        stepd = self.programs / "usr/sbin/slurmstepd"
        self.nodes[name].python("-c", EXECUTE, "slurmd", "-D", "-d", stepd, "-N", name)

    def submit(self, *words, prefix=""):
        """Run `coterie deploy slurm` and the command that it prints, and return the job's ID."""
        output = self.login.run("deploy", "slurm", *words)
        print(output)
        command = re.search(r"\bsbatch \S+\.sbatch", output)[0]
        return re.search(r"batch job (\d+)", self.run(f"{prefix} {command}"))[1]

    def fields(self, job):
        return dict(re.findall(r"(\w+)=(\S*)", self.run(f"scontrol show job {job}")))

    def await_end(self, job):
        """Wait until a job has ended, and return its state."""

        def has_ended():
            self.peak_bytes = max(self.peak_bytes, *map(_resident_bytes, self.nodes.values()))
            return self.fields(job)["JobState"] not in ACTIVE_STATES

        wait_for(has_ended)
        return self.fields(job)["JobState"]


def _resident_bytes(node):
    total_bytes = 0
    for process in node.processes():
        with suppress(psutil.NoSuchProcess):
            if not process.name().startswith("slurm"):
                total_bytes += process.memory_info().rss
    return total_bytes


def wait_for(condition):
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline_s, f"It did not happen within {TIMEOUT_S} s."
        time.sleep(1)


@contextmanager
def slurm_cluster(programs, folder):
    """Yield an idle cluster. `programs` is the folder that `slurm.sh` has filled."""
    plugins = next(programs.glob("usr/lib/*/slurm-wlm"))
    with private_network(folder, "login", *NODES) as hosts:
        (folder / "slurm.conf").write_text(CONFIGURATION.format(plugins=plugins, folder=folder))
        names = [f"{host.address} {host.name}\n" for host in hosts]
        (folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *names]))
        for host in hosts:
            host.shell("ip route delete default", f"mount --bind {folder}/hosts /etc/hosts")
            host.env["SLURM_CONF"] = str(folder / "slurm.conf")
            host.env["PATH"] = f"{programs}/usr/bin:{programs}/usr/sbin:/usr/bin:/usr/sbin"
            host.env["LD_LIBRARY_PATH"] = f"{plugins}:{plugins.parent}"
        cluster = SlurmCluster(programs, hosts[0], dict(zip(NODES, hosts[1:], strict=True)))
        cluster.login.python("-c", EXECUTE, "slurmctld", "-D").await_output("Running as primary")
        for name in NODES:
            cluster.power_on(name)
        wait_for(lambda: cluster.run("sinfo -h -N -o %t").split() == ["idle"] * len(NODES))
        yield cluster
