"""The four ways to run the jobs of the trace. Every process runs on one of the hosts."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from pathlib import Path

from benchmarks.pool.jobs import FIRST, Cluster, Failure, on_one_core, wait_for
from benchmarks.pool.simulation import CORES, Arrival, Slurm, least_loaded
from benchmarks.testbed import Program
from coterie.cluster.transport.control.key_files import write_key_files
from coterie.pool.queue import Queue

POOL_PORT = 7391
SET_UP_S = 120.0
ALONE = "coterie train {name}.yaml --agents 1 --plain --continue"
# Training begins when the first agent is ready, and the others join when they have started.
LEADING = "coterie up --agents 0 --listen {address}:{port} --keys keys --continue {name}.yaml"
JOINING = "coterie join {address}:{port} --key keys/join.key --root . --allow pool_task --wait"
BATCH_SCRIPT = """#!/bin/bash
export HOME=$PWD TMPDIR=$PWD
# Slurm sends SIGTERM to every process of a preempted job, which then saves.
if ((SLURM_JOB_NUM_NODES == 1)); then exec {alone}; fi
address=$(scontrol show node "$SLURMD_NODENAME" | sed -n 's/.*NodeAddr=\\([^ ]*\\).*/\\1/p')
export address
srun --ntasks-per-node=1 bash -c 'exec {joining} --name $SLURMD_NODENAME' &
exec {leading}
"""
# The hosts have no route out, so Slurm needs no authentication.
SLURM_CONF = """ClusterName=testbed
SlurmctldHost={first}({address})
SlurmUser=root
AuthType=auth/none
CredType=cred/none
AuthInfo=cred_expire=5
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd-%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/linear
SchedulerType=sched/backfill
SchedulerParameters=batch_sched_delay=0,sched_min_interval=0,sched_interval=1,bf_interval=1
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
SlurmdParameters=config_overrides
ReturnToService=2
{nodes}
PartitionName=long Nodes=ALL Default=YES PriorityTier=1 PreemptMode=REQUEUE
PartitionName=short Nodes=ALL PriorityTier=2 PreemptMode=OFF
"""


class Side(ABC):
    """A scheduler that is ready for jobs once it has been created."""

    def __init__(self, hosts: Cluster) -> None:
        self.hosts = hosts
        self.programs: dict[str, Program] = {}

    @abstractmethod
    def submit(self, name: str, arrival: Arrival) -> None:
        """Hand over a job, without waiting for anything."""

    @abstractmethod
    def is_empty(self) -> bool:
        """Advance the scheduler if it needs that, and return whether all its jobs have ended."""

    def save_output(self) -> None:
        for name, program in self.programs.items():
            (self.hosts.folder / f"{name}.out").write_text(program.text())

    def _is_running(self, name: str) -> bool:
        return self.programs[name].process.poll() is None

    def _port(self, name: str) -> int:
        return 20_000 + int(re.sub(r"\D", "", name))


class FirstComeFirstServed(Side):
    """Each job trains in one process on the fastest free host. The dispatcher costs nothing."""

    def __init__(self, hosts: Cluster) -> None:
        super().__init__(hosts)
        self._waiting = deque[str]()
        self._jobs: dict[str, str] = {}  # by host

    def submit(self, name: str, arrival: Arrival) -> None:
        self._waiting.append(name)

    def is_empty(self) -> bool:
        self._jobs = {host: name for host, name in self._jobs.items() if self._is_running(name)}
        for host in CORES:
            if self._waiting and host not in self._jobs:
                name = self._jobs[host] = self._waiting.popleft()
                self.programs[name] = self.hosts.start(host, ALONE.format(name=name))
        return not self._jobs


class AllAtOnce(Side):
    """A job that gains starts on all hosts, and any other on the one where it is fastest."""

    def __init__(self, hosts: Cluster) -> None:
        super().__init__(hosts)
        write_key_files(hosts.folder / "keys")
        self._jobs: dict[str, list[str]] = {}

    def submit(self, name: str, arrival: Arrival) -> None:
        self.is_empty()
        if not arrival.gain:
            self._jobs[name] = [host := least_loaded([*self._jobs.values()])]
            self.programs[name] = self.hosts.start(host, ALONE.format(name=name))
            return
        place = {"address": self.hosts.bed.address_of(FIRST), "port": self._port(name)}
        self._jobs[name] = list(CORES)
        self.programs[name] = self.hosts.start(FIRST, LEADING.format(name=name, **place))
        for host in CORES:
            self.programs[f"{name}-{host}"] = self.hosts.start(host, JOINING.format(**place))

    def is_empty(self) -> bool:
        for name in [name for name in self._jobs if not self._is_running(name)]:
            for host in self._jobs.pop(name):
                if agent := self.programs.get(f"{name}-{host}"):
                    agent.process.terminate()  # It may have been too slow to join.
        return not self._jobs


class SlurmSide(Side):
    """Debian's Slurm, whose jobs inherit the limits of their host from `slurmd`."""

    def __init__(self, hosts: Cluster, configuration: Slurm) -> None:
        super().__init__(hosts)
        self._configuration = configuration
        self._environment = {"SLURM_CONF": str(hosts.folder / "slurm.conf")}
        self._names: list[str] = []
        write_key_files(hosts.folder / "keys")
        address_of = hosts.bed.address_of
        nodes = "\n".join(
            f"NodeName={host} NodeAddr={address_of(host)} CPUs=1 Weight={weight}"
            for weight, host in enumerate(CORES, start=1)
        )
        values = {"first": FIRST, "address": address_of(FIRST), "folder": hosts.folder}
        Path(self._environment["SLURM_CONF"]).write_text(SLURM_CONF.format(nodes=nodes, **values))
        self._start("slurmctld", FIRST, "/usr/sbin/slurmctld -D")
        for host in CORES:
            self._start(f"slurmd-{host}", host, f"/usr/sbin/slurmd -D -N {host}")
        wait_for(self._is_idle, SET_UP_S / 4, "the nodes of Slurm")

    def _start(self, name: str, host: str, line: str) -> None:
        self.programs[name] = self.hosts.start(host, line, self._environment)

    def _is_idle(self) -> bool:
        states = self.hosts.run(FIRST, "sinfo -h -N -p long -o %t", self._environment)
        return states.split() == ["idle"] * len(CORES)

    def submit(self, name: str, arrival: Arrival) -> None:
        place = {"address": "$address", "port": self._port(name)}
        script = BATCH_SCRIPT.format(
            alone=ALONE.format(name=name),
            leading=LEADING.format(name=name, **place),
            joining=JOINING.format(**place),
        )
        (self.hosts.folder / f"{name}.sbatch").write_text(script)
        chosen = self._configuration
        options = f"--nodes=1-{chosen.nodes(arrival)} --requeue --open-mode=append -o {name}.log"
        options += " --partition=short" * chosen.is_short(arrival)
        options += f" --priority={round(1e6 - arrival.work_s)}" * chosen.shortest_first
        self._start(name, FIRST, f"sbatch {options} {name}.sbatch")
        self._names.append(name)

    def is_empty(self) -> bool:
        # Polling with `squeue` would take time from the first host.
        self._names = [name for name in self._names if not self._has_ended(name)]
        return not self._names

    def _has_ended(self, name: str) -> bool:
        if not (found := re.search(r"batch job (\d+)", self.programs[name].text())):
            return bool(self.programs[name].process.poll())
        log = (self.hosts.folder / "slurmctld.log").read_text()
        return f"_job_complete: JobId={found[1]} WEXITSTATUS" in log


class PoolSide(Side):
    """The pool runs on the fastest host, which also checks the submitted jobs."""

    def __init__(self, hosts: Cluster, joining: Sequence[str] = ("slow", "medium")) -> None:
        super().__init__(hosts)
        self.environment = {"COTERIE_POOL": str(hosts.folder / "pool")}
        self.queue = Queue(hosts.folder / "pool")
        self._submitting: list[str] = []
        endpoint = f"{hosts.bed.address_of(FIRST)}:{POOL_PORT}"
        line = f"coterie pool --listen {endpoint}"
        self.programs["pool"] = hosts.start(FIRST, line, self.environment)
        self.programs["pool"].expect("The pool is running", SET_UP_S)
        used = [""]
        for host in joining:
            used.append(wait_for(lambda: self._new_code(used), SET_UP_S, "a code"))
            line = f"coterie join {used[-1]} --at {endpoint} --stay --accept-code"
            self.programs[f"join-{host}"] = hosts.bed.start(host, on_one_core(host, line))
        wait_for(lambda: self._num_measured() > len(joining), SET_UP_S, "the speeds of the hosts")

    def _new_code(self, used: list[str]) -> str:
        found = re.search(r"join (\S+)", self.queue.fact("join") or "")
        return found[1] if found and found[1] not in used else ""

    def _num_measured(self) -> int:
        return sum(each["flops"] > 0 for each in self.queue.fact("devices") or ())

    def submit(self, name: str, arrival: Arrival) -> None:
        priority = " --priority high" * (arrival.priority > 0)
        line = f"coterie submit{priority} train {name}.yaml"
        self.programs[name] = self.hosts.start(FIRST, line, self.environment)
        self._submitting.append(name)

    def is_empty(self) -> bool:
        if not self._is_running("pool"):
            raise Failure(f"The pool has ended: {self.programs['pool'].text()[-500:]}")
        self._submitting = [name for name in self._submitting if self._is_running(name)]
        return not (self._submitting or self.queue.active())
