"""Checks that a Slurm batch script uses its whole allocation, and that the cluster can grant it."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from coterie.config.job import load_job
from coterie.config.text_encoding import decode_text
from coterie.deploy.plan import agent_problems
from coterie.errors import JobError

MIB_PER_UNIT = {"K": 1 / 1024, "": 1, "M": 1, "G": 1024, "T": 1024**2}
SHORT_OPTIONS = {"N": "nodes", "n": "ntasks", "c": "cpus-per-task", "p": "partition", "G": "gpus"}

Values = Mapping[str, str]


def check_batch_script(script: Path, nodes: Path | None) -> Iterator[str]:
    """Yield the problems of a script and its job file. `nodes` has `scontrol show nodes`."""
    options = _read_options(script)
    job = load_job(script.with_name("job.yaml"))
    num_nodes = _count(options, "nodes", 1)
    num_tasks = _count(options, "ntasks-per-node", 1)
    num_agents = _count(options, "ntasks", num_nodes * num_tasks)
    yield from agent_problems(job, num_agents, job.agents.num_requested or 1)
    num_gpus = max(
        _count(options, "gpus-per-node", 0),
        _count(options, "gpus-per-task", 0) * num_tasks,
        -(-_count(options, "gpus", 0) // max(1, num_nodes)),
        _count_gpus(options.get("gres", "")),
    )
    if num_gpus > num_tasks:
        yield (
            f"Each node has {num_gpus} GPUs, but agents for only {num_tasks}, so the others are "
            f"unused. Generate the files with --gpus {num_gpus}."
        )
    if nodes is None:
        return
    num_cpus = num_tasks * _count(options, "cpus-per-task", 1)
    memory_mib = _memory_mib(options.get("mem", "0"))
    partitions = set(filter(None, options.get("partition", "").split(",")))
    num_fitting = sum(
        int(node["CPUTot"]) >= num_cpus
        and int(node["RealMemory"]) >= memory_mib
        and _count_gpus(node.get("Gres", "")) >= num_gpus
        for node in _read_nodes(nodes)
        if not partitions or partitions.intersection(node.get("Partitions", "").split(","))
    )
    if num_fitting < num_nodes:
        place = f"the partition {options['partition']}" if partitions else "the cluster"
        yield (
            f"The job cannot be scheduled. It needs {num_nodes} nodes (CPUs: {num_cpus}, GPUs: "
            f"{num_gpus}, memory: {memory_mib} MiB), but {place} has {num_fitting} of that size. "
            "Lower --nodes, --cpus, --gpus or --memory, or choose another partition."
        )


def _read_text(path: Path) -> str:
    try:
        return decode_text(path.read_bytes())
    except OSError, UnicodeDecodeError:
        raise JobError(f"{path} cannot be read as text. Check the path.") from None


def _read_options(script: Path) -> Values:
    """Return the last value of each option before the first command, as sbatch does."""
    options = {}
    for line in _read_text(script).splitlines():
        if line.strip() and not line.lstrip().startswith("#"):
            break
        if found := re.match(r'#SBATCH\s+(?:--([-\w]+)[=\s]|-(\w))\s*"?([^"\s]+)', line):
            options[found[1] or SHORT_OPTIONS.get(found[2], found[2])] = found[3]
    return options


def _read_nodes(path: Path) -> list[Values]:
    records = _read_text(path).split("NodeName=")[1:]
    nodes: list[Values] = [dict(re.findall(r"\s(\w+)=(\S+)", each)) for each in records]
    sizes = [node.get(key, "") for node in nodes for key in ("CPUTot", "RealMemory")]
    if not (nodes and all(map(str.isdecimal, sizes))):
        raise JobError(
            f"{path} is not a list of nodes. Write one with: scontrol show nodes > nodes.txt"
        )
    return nodes


def _count(options: Values, name: str, default: int) -> int:
    """Return an option's number, which may follow the type of a GPU, or begin a range."""
    if not (found := re.fullmatch(r"(?:.*:)?(\d+)(?:-\d+)?", options.get(name, str(default)))):
        raise JobError(f"--{name}={options[name]} in the batch script is not a number. Correct it.")
    return int(found[1])


def _count_gpus(resources: str) -> int:
    """Count the GPUs in a list of generic resources.

    >>> _count_gpus("gpu:a100:2(S:0,1),gpu:1,shard:8"), _count_gpus("gpu:t4"), _count_gpus("(null)")
    (3, 1, 0)
    """
    entries = [each.split(":") for each in re.sub(r"\(.*?\)", "", resources).split(",")]
    return sum(int(e[-1]) if e[-1].isdecimal() else 1 for e in entries if e[0] == "gpu")


def _memory_mib(text: str) -> int:
    if not (found := re.fullmatch(r"(\d+)([KMGT]?)B?", text.upper())):
        raise JobError(f"The batch script's memory {text} is not a size. Write it like 4G.")
    return int(int(found[1]) * MIB_PER_UNIT[found[2]])
