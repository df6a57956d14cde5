"""The settings with which a machine joins a run. `coterie join` declares them as options."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from coterie.errors import JobError
from coterie.machine.compute.gpu_use import YIELD_ABOVE, check_share
from coterie.machine.compute.memory_limit import limit_environment
from coterie.machine.network.addresses import parse_join_address
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER

_NOT_FOR_GUESTS = (
    "--accept-code and --name cannot be combined with --data. A guest runs its own code and "
    "gets its name from its key."
)


@dataclass(frozen=True)
class GuestSettings:
    """The settings that apply to the guests of a federation."""

    root: Path = Path()
    threads: int = 0
    allow: list[str] | None = None
    data: str | None = None
    yes: bool = False
    wait: bool = False
    edge: Path | None = None
    runs: Path = DEFAULT_RUNS_FOLDER


@dataclass(frozen=True)
class LendSettings(GuestSettings):
    """Also has the settings that apply only to agents."""

    accept_code: bool = False
    device: str = ""
    memory: str | None = None
    all_gpus: bool = False
    at: str = ""
    stay: bool = False
    yield_above: float = YIELD_ABOVE
    pause_when: str = ""
    only: list[str] | None = None

    @property
    def is_guest(self) -> bool:
        return self.data is not None or self.edge is not None

    @property
    def has_stay_options(self) -> bool:
        return bool(self.pause_when) or self.yield_above != YIELD_ABOVE

    def agent_arguments(self) -> list[str]:
        """Return the options of an agent as command-line arguments.

        >>> LendSettings(allow=["timm"], threads=2, accept_code=True, stay=True).agent_arguments()
        ['--threads=2', '--allow=timm', '--accept-code']
        """
        given = []
        for name in ("root", "threads", "memory", "runs"):
            value = getattr(self, name)
            if value != getattr(LendSettings, name):
                given.append(f"--{name}={value}")
        given += [f"--allow={module}" for module in self.allow or ()]
        given += [f"--only={file}" for file in self.only or ()]
        flags = {"--accept-code": self.accept_code, "--all-gpus": self.all_gpus}
        return [*given, *(flag for flag, is_set in flags.items() if is_set)]

    def check(self, target: str, is_address: bool, name: str | None) -> None:
        """Raise JobError for invalid options, before they can use up a code."""
        if not (target or self.stay):
            raise JobError("Name the run to join. Pass the code or the address that it printed.")
        if is_address and (self.stay or self.at):
            raise JobError(
                "--stay and --at need a code instead of an address and a key. Start the run with "
                "--invite, and use: coterie join CODE --at HOST:PORT"
            )
        if is_address or self.at:
            parse_join_address(self.at or target)
        limit_environment(self.memory)
        if self.has_stay_options and not self.stay:
            raise JobError("--yield-above and --pause-when need --stay. Add it, or remove them.")
        check_share(self.yield_above)
        if self.device and self.stay:
            raise JobError(
                "--stay lends the same devices to all owners. Remove --device, and choose them "
                "with COTERIE_DEVICE=cpu or CUDA_VISIBLE_DEVICES."
            )
        if self.is_guest and (self.accept_code or name):
            raise JobError(_NOT_FOR_GUESTS)
        if self.only and (self.is_guest or self.accept_code or "*" in (self.allow or ())):
            raise JobError(
                "--only has no effect with --data, --accept-code or --allow '*'. Remove one of "
                "them."
            )
        if self.is_guest and self.all_gpus:
            raise JobError("A guest trains on one device. Remove --all-gpus.")
        if self.is_guest and self.stay:
            raise JobError("A guest has to agree to each federation separately. Remove --stay.")
