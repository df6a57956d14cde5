"""Predicts whether a language model fits on described machines, and how fast it would run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Any

from coterie.config.cluster import Cluster, MachineSpec
from coterie.errors import JobError
from coterie.machine.limits.resources import MEMORY_FRACTION
from coterie.model_split import DirectLink, ModelSize, SplitPlan, StageMachine, Training
from coterie.split.planning.memory import PROCESS_BYTES, Work, fits_whole
from coterie.split.planning.optimizer_bits import is_whole_only_in_8_bits, plan_in_fitting_bits
from coterie.split.planning.plan import NotEnoughMemory, plan_split
from coterie.training.optimizer_choice import obstacle_to_8_bits


@dataclass(frozen=True)
class ModelPlan:
    """A plan for a model, or the reason why there is none."""

    size: ModelSize
    work: Work
    result: SplitPlan | NotEnoughMemory
    notes: tuple[str, ...] = ()

    @classmethod
    def of(
        cls, size: ModelSize, work: Work, machines: Sequence[StageMachine], num_stages: int | None
    ) -> ModelPlan:
        """Plan as a run or a server would."""
        if num_stages and num_stages > len(machines):
            raise JobError(f"{num_stages} stages need {num_stages} agents. Choose fewer --stages.")
        try:
            if isinstance(work, Training) and work.trains_all:
                obstacle = obstacle_to_8_bits()
                if not num_stages:
                    work = _with_whole_bits(size, work, machines)
                return cls(size, *plan_in_fitting_bits(size, work, machines, num_stages, obstacle))
            return cls(size, work, plan_split(size, work, machines, num_stages))
        except NotEnoughMemory as shortage:
            return cls(size, work, shortage)

    @classmethod
    def without_split(
        cls, size: ModelSize, work: Work, machines: Sequence[StageMachine], refusal: JobError
    ) -> ModelPlan:
        """Plan for a model that cannot be split. Raise `refusal` if no machine can hold it."""
        if isinstance(work, Training) and work.trains_all:
            work = _with_whole_bits(size, work, machines)
        able = [
            each for each in machines if fits_whole(size, work, each.memory_bytes, each.gpu_bits)
        ]
        if not able:
            raise refusal
        return replace(cls.of(size, work, able, 1), notes=(str(refusal),))

    @property
    def trained_params(self) -> int:
        """The number of parameters that the planned work changes."""
        if not isinstance(self.work, Training):
            return 0
        adapted = sum(part.adapter_params for part in self.size.parts(self.size.whole))
        return self.size.params if self.work.trains_all else adapted

    def as_dict(self) -> dict[str, Any]:
        """Return the plan as JSON values."""
        common = {
            "parameters": self.size.params,
            "encoder_parameters": self.size.encoder_params,
            "trained_parameters": self.trained_params,
            "notes": self.notes,
            **asdict(self.work),
        }
        if isinstance(self.result, NotEnoughMemory):
            return {**common, "fits": False, "missing_bytes": self.result.missing_bytes}
        return {**common, "fits": True, **asdict(self.result)}

    def lines(self) -> list[str]:
        """Describe the plan and its assumptions."""
        work = self.work
        if isinstance(work, Training):
            method = "full fine-tuning" if work.trains_all else "fine-tuning with LoRA"
            task = f"{method} on {work.num_examples} examples of {work.longest_tokens:,} tokens"
            task += " per step"
        else:
            task = f"serving one client per replica with up to {work.context_tokens:,} tokens"
        size = self.size
        model = f"The model has {_amount(size.params)} parameters in {len(size.blocks)} blocks."
        lines = [f"This is a prediction for {task}.", model]
        if size.encoder_params:
            lines.append(
                f"Its encoders have {_amount(size.encoder_params)} more, which the plan leaves out "
                "because shards do not load them."
            )
        if self.trained_params:
            lines.append(f"The run trains {_amount(self.trained_params)} parameters.")
        if isinstance(self.result, NotEnoughMemory):
            return [*lines, str(self.result), *self.notes]
        return [*lines, *self.result.reasons, *self.notes]


def _with_whole_bits(size: ModelSize, work: Training, machines: Sequence[StageMachine]) -> Training:
    """Choose 8 bits if the first machine, which starts the run, then needs no split."""
    first = machines[0]
    limits = first.memory_bytes, first.gpu_bits, len(machines) > 1
    if is_whole_only_in_8_bits(size, work, *limits) and not obstacle_to_8_bits():
        return replace(work, optimizer_bits=8)
    return work


def _amount(count: int) -> str:
    """Write a number of parameters.

    >>> _amount(70_553_706_496), _amount(1_026_000_000_000), _amount(9_437_184), _amount(4096)
    ('70.6 billion', '1,030 billion', '9.44 million', '4,096')
    """
    for unit, name in ((1e9, "billion"), (1e6, "million")):
        if count >= unit:
            return f"{float(f'{count / unit:.3g}'):,g} {name}"
    return f"{count:,}"


def described_machines(cluster: Cluster) -> list[StageMachine]:
    """Return the machines of a cluster file. The first one runs the coordinator.

    The others send to each other directly, wherever the file describes a link.
    """
    joined = [(name, kind) for kind in cluster.machines for name in kind.names][1:]
    machines: list[StageMachine] = []
    for kind in cluster.machines:
        if not (kind.memory_gb and kind.tflops and kind.memory_gb_per_s):
            raise JobError(
                "A plan for a language model needs each machine's `memory_gb`, `tflops` and "
                f"`memory_gb_per_s`. Add them to {kind.name}."
            )
        memory_bytes = int(MEMORY_FRACTION * kind.memory_gb * 1e9)
        speeds = kind.tflops * 1e12, kind.memory_gb_per_s * 1e9
        for name in kind.names:
            machine = StageMachine(name, memory_bytes, PROCESS_BYTES, *speeds)
            if kind.gpu:
                machine = replace(machine, base_bytes=0, gpu_bits=16)
            if machines:
                latency_s, bytes_per_s = _link(cluster, cluster.machines[0], kind)
                direct = _direct_links(cluster, kind, (each for each in joined if each[0] != name))
                machine = replace(machine, latency_s=latency_s, link_bytes_per_s=bytes_per_s)
                machine = replace(machine, direct_links=tuple(direct))
            machines.append(machine)
    return machines


def _direct_links(
    cluster: Cluster, kind: MachineSpec, others: Iterable[tuple[str, MachineSpec]]
) -> Iterator[DirectLink]:
    for name, other in others:
        with suppress(JobError):  # The file describes no link between them.
            yield DirectLink(name, *_link(cluster, kind, other))


def _link(cluster: Cluster, a: MachineSpec, b: MachineSpec) -> tuple[float, float]:
    """Return the latency in seconds, and the bytes per second."""
    link = cluster.link_between(a, b)
    return link.latency_ms / 1e3, link.mbit_per_s * 1e6 / 8
