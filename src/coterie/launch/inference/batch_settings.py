"""The settings of `predict` and `evaluate`, and what they say about a job before it starts."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.errors import JobError
from coterie.launch.inference.placement import Placement, PlacementRules, choose_placement
from coterie.launch.inference.settings import ModelSettings, PlacementSettings

if TYPE_CHECKING:
    from coterie.serving.batch.messages import Order
    from coterie.serving.loading.source import Source

SCORES_FILE = "scores.json"  # in the folder of a queued evaluation
LANGUAGE_OPTIONS = ("reward", "tool", "max_new_tokens", "loss", "columns", "ignore", "out")
SUFFIXES = (".csv", ".json", ".jsonl", ".parquet", ".npy")


@dataclass(frozen=True)
class BatchSettings(ModelSettings):
    """Also selects the machines that compute the rows."""

    agents: int | None = None
    invite: bool = False
    listen: str = ""
    keys: Path | None = None
    engine: str = "local"
    ray_address: str = ""
    encoding: str = ""
    # A pool sets the remaining fields.
    log_to: Path | None = None
    code_root: Path | None = None
    ray_devices: list[str] | None = None

    @property
    def is_open(self) -> bool:
        """Whether other machines can join."""
        return bool(self.invite or self.listen or self.engine == "ray")

    @property
    def uses_agents(self) -> bool:
        """Whether the options ask for agents. A model that needs several GPUs gets them anyway."""
        asks_for_split = bool(self.placement.stages or self.placement.memory)
        return self.is_open or self.agents is not None or asks_for_split

    @property
    def placement(self) -> PlacementSettings:
        names = ("step", "model", "device", "use", "agents", "memory", "stages", "bits")
        return PlacementSettings(**{n: value for n, value in vars(self).items() if n in names})

    def place(self, source: Source, generates: bool = True) -> Placement:
        """Choose where the model runs. It can be split only if the job generates text."""
        rules = PlacementRules(
            is_open=self.is_open,
            agents_are_replicas=self.uses_agents,
            keeps_headroom=self.uses_agents,
            can_split=generates,
        )
        settings = self.placement
        if self.engine == "ray":  # There, `--agents` counts the agents in the cluster.
            settings = replace(settings, agents=0)
        return choose_placement(source, settings, rules)

    def check(self) -> None:
        """Raise JobError for options that cannot be combined."""
        if self.engine not in ("local", "ray"):
            raise JobError(f"--engine must be local or ray, but it is {self.engine!r}.")
        if self.ray_address and self.engine != "ray":
            raise JobError("--ray-address needs --engine ray.")
        if self.invite and self.engine == "ray":
            raise JobError("A job on Ray gets its machines from the cluster. Remove --invite.")
        if (self.agents == 0 or self.keys) and not (self.invite or self.listen):
            raise JobError("--agents 0 and --keys need other machines. Add --invite or --listen.")
        replace(self.placement, agents=None if self.is_open else self.agents).check()

    def sent_source(self, source: Source) -> Source:
        """Return the source with a job that names all code that other machines must run."""
        from coterie.config.job import parse_job
        from coterie.serving.batch.messages import LOCAL_USE

        named = {f"--use {key}" for key in LOCAL_USE if key in self.use_keys}
        named |= {"--model"} if self.model else set()
        job = source.job and source.job.model_copy(update={"root": source.root})
        if self.model and source.spec is None and not source.is_huggingface:
            use = {"transform": self.use_keys.get("transform"), "content": "numbers"}
            task = {**dict.fromkeys(("model", "train", "test"), self.model), "use": use}
            root = source.find_root([self.model.partition(":")[0]])
            values = {"name": "model", "root": root, "seed": job.seed if job else 0, "task": task}
            job = parse_job(
                values | {"optimizer": "torch.optim:SGD", "batch": 1, "until": {"steps": 1}}
            )
            named -= {"--model", "--use transform"}
        if named:
            raise JobError(
                f"Other machines build {source.name} from its own files, so they cannot apply "
                f"{min(named)}. Store that setting with the model, or use only --agents."
            )
        if job and self.code_root:
            job = job.model_copy(update={"root": str(self.code_root.absolute())})
        return replace(source, job=job)


@dataclass(frozen=True)
class PredictSettings(BatchSettings):
    out: Path | None = None
    id_column: str = ""
    outputs: str = ""
    probabilities: bool = False
    resume: bool = False
    max_errors: int = 0
    max_tokens: int | None = None
    temperature: float = 0.0
    top_p: float | None = None
    seed: int = 0
    schema: Any = None  # a path, or in Python also a dictionary
    bits: int | None = None
    memory: str | None = None
    stages: str = ""

    @property
    def use_keys(self) -> dict[str, Any]:
        return super().use_keys | ({"max_tokens": self.max_tokens} if self.max_tokens else {})

    def check(self) -> None:
        from coterie.config.installed import require_package

        super().check()
        suffix = self.out.suffix.lower() if self.out else ""
        if self.out and (suffix not in SUFFIXES or self.out.is_dir()):
            raise JobError(
                f"Predictions cannot be written to {self.out.name}. Choose a file for --out that "
                f"ends in {', '.join(SUFFIXES[:-1])} or {SUFFIXES[-1]}."
            )
        if suffix == ".parquet":
            require_package("pyarrow", "a Parquet file")
        if suffix == ".npy" and (self.id_column or self.probabilities):
            raise JobError(
                "A .npy file cannot hold --id or --probabilities. Write a .parquet file."
            )
        if self.resume and not self.out:
            raise JobError("--resume continues the predictions for a file. Name it with --out.")
        if self.top_p is not None and not self.temperature:
            raise JobError("--top-p has no effect on greedy responses. Add --temperature.")

    def check_in_process(self, result: str, *allowed: str) -> None:
        """Refuse the options of batch jobs for a result whose rows are not those of its input."""
        names = ("step", "device", "encoding", *allowed)
        unused = (each for each in fields(self) if each.name not in ("out", *names))
        if any((getattr(self, each.name) or None) != (each.default or None) for each in unused):
            raise JobError(
                f"{result} is computed in one process, and has fixed columns. Run the command "
                f"directly, with no options other than --out, --json, --{', --'.join(names)}."
            )
        if self.out and (suffix := self.out.suffix.lower()) in (".npy", ".parquet"):
            raise JobError(f"{result} cannot be written as {suffix}. Use .csv, .json or .jsonl.")

    def order(self, suffix: str) -> Order:
        """Return what replicas compute for a result of this format."""
        from coterie.serving.batch.messages import Order
        from coterie.serving.models.model import EMBEDDING

        outputs = [name.strip() for name in self.outputs.split(",") if name.strip()]
        is_pooled = outputs == [EMBEDDING] if outputs else not suffix.startswith(".json")
        given = {"temperature": self.temperature or None, "top_p": self.top_p}
        sampling = {name: value for name, value in given.items() if value is not None}
        schema = self.schema
        try:
            if isinstance(schema, str | Path):
                schema = {**json.loads(Path(schema).read_bytes())}
        except (OSError, ValueError, TypeError) as error:
            raise JobError(
                f"Cannot read {schema} ({error}). Name a file with a JSON schema."
            ) from None
        return Order(self.use_keys, self.bits, outputs, is_pooled, sampling, self.seed, schema)


@dataclass(frozen=True)
class EvaluateSettings(BatchSettings):
    label: str = ""
    task: str = ""
    # These apply to a policy.
    episodes: int = 100
    render: Path | None = None
    seed: int = 0
    # These apply to language models.
    reward: list[str] | None = None
    tool: list[str] | None = None
    max_new_tokens: int | None = None
    loss: bool = False
    columns: list[str] | None = None
    ignore: list[str] | None = None
    out: Path | None = None

    @property
    def has_language_options(self) -> bool:
        return any(getattr(self, name) for name in LANGUAGE_OPTIONS)

    def reject(self, names: Sequence[str], scope: str) -> None:
        """Raise JobError if one of these options is given."""
        for name in names:
            if (getattr(self, name) or None) != (getattr(EvaluateSettings, name) or None):
                raise JobError(f"--{name.replace('_', '-')} applies only {scope}. Remove it.")
