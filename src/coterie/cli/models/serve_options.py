"""The options of `coterie serve`, and the state that the parts of a server share."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.inspection.dashboard import TlsCert, TlsKey, WithDashboard
from coterie.cli.machines.machine_options import Invite
from coterie.cli.models.model_options import Bits, ModelOptions, RayAddress
from coterie.cli.output import Memory, WriteOutput
from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.launch.inference.on_agents import print_change, print_plan
from coterie.launch.inference.placement import Placement, PlacementRules, choose_placement
from coterie.launch.inference.settings import PlacementSettings
from coterie.runs.log import events
from coterie.runs.log.event_text import describe_version

if TYPE_CHECKING:
    from coterie.model_split import SplitPlan
    from coterie.serving.demand import Capacity
    from coterie.serving.figures import ServingFigures
    from coterie.serving.http.access import Access
    from coterie.serving.http.app import Limits
    from coterie.serving.http.endpoint import Endpoint
    from coterie.serving.loading.open import OpenedModel
    from coterie.serving.loading.source import Source
    from coterie.serving.models.model import Context
    from coterie.serving.serving_log import ServingLog


@dataclass(frozen=True)
class SplitOptions(ModelOptions, PlacementSettings):
    """The options that spread a model over several processes."""

    agents: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=0,
            help="Run a language model on N local agents, which split it if it fits on none.",
        ),
    ] = None
    memory: Memory = None
    stages: Annotated[
        str,
        typer.Option(
            metavar="N|auto",
            help="Split the model's layers over N processes or joined machines. `auto` chooses N "
            "from measurements, and is the default with `--agents`.",
        ),
    ] = ""
    bits: Bits = None
    speculation: Annotated[
        bool,
        typer.Option(
            "--speculation/--no-speculation",
            help="Let a language model verify several drafted tokens in one forward pass where "
            "that is faster. Responses stay the same, apart from rounding.",
        ),
    ] = True
    draft: Annotated[
        str,
        typer.Option(
            metavar="MODEL",
            help="A much smaller language model with the same vocabulary, which drafts tokens. "
            "Without it, drafts come only from the request's own text.",
        ),
    ] = ""
    context: Annotated[
        int | None,
        typer.Option(
            metavar="TOKENS",
            min=2,
            help="The maximum length of a prompt with its response. Defaults to the model's whole "
            "context, or as much of it as fits into a quarter of the free memory.",
        ),
    ] = None


@dataclass(frozen=True)
class ServeOptions(SplitOptions):
    """The options of `coterie serve`."""

    port: Annotated[
        int,
        typer.Option(
            metavar="PORT", min=0, max=65535, help="The port to listen on. 0 picks a free port."
        ),
    ] = 8080
    grpc_port: Annotated[
        int | None,
        typer.Option(
            metavar="PORT", min=0, max=65535, help="Also serve predictions over gRPC on this port."
        ),
    ] = None
    host: Annotated[
        str,
        typer.Option(
            metavar="HOST",
            help="The address to listen on. If other machines can reach it, clients need a token.",
        ),
    ] = "127.0.0.1"
    name: Annotated[
        str,
        typer.Option(
            metavar="NAME", help="The model's name in URLs. Defaults to the name of the run."
        ),
    ] = ""
    token_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="A file with the token that clients must send. It is created if it does not "
            "exist.",
        ),
    ] = None
    allow_origin: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ORIGIN",
            help="Accept requests from web pages of this origin, such as http://localhost:3000. "
            "Repeat it for more.",
        ),
    ] = None
    tls_cert: TlsCert = None
    tls_key: TlsKey = None
    max_batch: Annotated[
        int,
        typer.Option(metavar="N", min=1, help="The maximum number of samples in one forward pass."),
    ] = 64
    max_body_mb: Annotated[
        int,
        typer.Option(
            metavar="N",
            min=1,
            help="The maximum size of a request in megabytes. Larger requests get status 413.",
        ),
    ] = 64
    max_wait_s: Annotated[
        float,
        typer.Option(
            metavar="SECONDS",
            min=0.0,
            help="New requests get status 503 while more than this many seconds of work are "
            "queued.",
        ),
    ] = 10.0

    replicas: Annotated[
        int,
        typer.Option(
            metavar="N",
            min=0,
            help="The number of processes that each hold a copy of the model. With 0, only the "
            "machines that join serve requests.",
        ),
    ] = 1
    invite: Invite = False
    listen: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="Let other machines join at this address and serve requests too.",
        ),
    ] = ""
    keys: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Use the keys that `coterie keys` wrote to this folder, so that joined machines "
            "find the server again after a crash.",
        ),
    ] = None
    ship: Annotated[
        bool,
        typer.Option(
            "--ship", help="Send the job's code to machines that join with `--accept-code`."
        ),
    ] = False
    engine: Annotated[
        str,
        typer.Option(
            metavar="local|ray", help="Run the replicas as local processes or on Ray Serve."
        ),
    ] = "local"
    ray_address: RayAddress = ""
    wait: Annotated[bool, typer.Option("--wait", help="Wait until the run has saved weights.")] = (
        False
    )
    dashboard: WithDashboard = False
    log_to: Annotated[Path | None, typer.Option(metavar="DIR", hidden=True)] = None
    code_root: Annotated[Path | None, typer.Option(metavar="DIR", hidden=True)] = None

    def check(self) -> None:
        """Raise JobError for options that cannot be combined."""
        if not (self.replicas or self.listen):
            raise JobError("With --replicas 0, other machines must join. Add --listen or --invite.")
        if self.draft and not (self.replicas or self.has_agents or self.bits or self.stages):
            raise JobError("Replicas that join use no draft model. Remove --draft or --replicas 0.")
        num_local = self.replicas if self.agents is None else self.agents
        if self.code_root and num_local:
            raise JobError("Local replicas cannot use --code-root. Add --replicas 0.")
        super().check()
        if (self.has_agents or self.bits or self.num_stages != 1) and self.engine == "ray":
            raise JobError(unsupported("serve-ray/split"))
        if (self.invite or self.listen) and self.engine == "ray":
            raise JobError(unsupported("serve-ray/joining"))
        if self.draft and self.engine == "ray":
            raise JobError(unsupported("serve-ray/draft"))
        if self.grpc_port is not None and self.engine == "ray":
            raise JobError(unsupported("serve-ray/grpc"))
        if self.port and self.port == self.grpc_port:
            raise JobError(f"HTTP already has the port {self.port}. Choose another --grpc-port.")
        if self.agents is not None and self.replicas > 1:
            raise JobError(unsupported("serve/replicas"))
        if self.engine not in ("local", "ray"):
            raise JobError(f"--engine must be local or ray, but it is {self.engine!r}.")
        if self.keys and not self.listen:
            raise JobError("--keys is for machines that join. Add --listen HOST:PORT.")
        if self.ray_address and self.engine != "ray":
            raise JobError("--ray-address needs --engine ray.")

    def check_several(self) -> None:
        """Raise JobError for options that do not work with several adapters."""
        if self.has_agents or self.num_stages != 1 or self.listen or self.engine == "ray":
            raise JobError(unsupported("serve-several/machines"))
        if self.name or self.model:
            raise JobError(unsupported("serve-several/options"))

    def place(self, source: Source, num_sources: int = 1) -> Placement:
        """Choose where the model runs."""
        rules = PlacementRules(
            num_replicas=self.replicas,
            is_open=bool(self.listen),
            keeps_headroom=bool(self.listen or self.bits),
            replicas_support_bits=not self.listen,
            traces_other_models=True,
            can_split=num_sources == 1 and self.engine != "ray",
        )
        return choose_placement(source, self, rules)

    @property
    def limits(self) -> Limits:
        """The request limits of each serving process."""
        from coterie.serving.http.app import Limits

        return Limits(
            self.max_batch,
            self.max_wait_s,
            self.max_body_mb << 20,
            speculates=self.speculation,
            context_tokens=self.context,
            num_replicas=max(1, self.replicas),
        )

    def open_model(self, source: str, runs: Path) -> OpenedModel:
        """Load the trained model under the name that it is served with."""
        from coterie.serving.inputs.preprocessing import require_preprocessing

        opened = super().open_model(source, runs)
        require_preprocessing(opened)
        return replace(opened, name=self.name) if self.name else opened

    def open_models(self, sources: Sequence[str], runs: Path) -> OpenedModel:
        """Load one model, or several adapters together with their common base model."""
        if len(sources) == 1:
            return self.with_draft(self.open_model(sources[0], runs), runs)
        from coterie.serving.loading.open_adapters import open_adapters
        from coterie.serving.loading.source import find_sources

        found = find_sources(sources, runs)
        model = open_adapters(found, self.step, self.device or None, self.use_keys, self.bits)
        return self.with_draft(model, runs)


@dataclass(frozen=True)
class ServeSession:
    """The state that the parts of a server share."""

    sources: Sequence[str]
    names: Sequence[str]  # under which the sources are served
    runs: Path
    options: ServeOptions
    access: Access
    endpoint: Endpoint
    log: ServingLog
    write_output: WriteOutput
    _plan_numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    @property
    def source(self) -> str:
        """The source of a server that has only one."""
        (source,) = self.sources
        return source

    def report(
        self,
        name: str,
        version: str,
        can_chat: bool = False,
        context: Context | None = None,
        path: str = "",
    ) -> None:
        """Log and print the server's address and the token that clients need."""
        if self.endpoint.sock.fileno() >= 0:  # It is closed if Ray Serve has taken over the port.
            self.endpoint.sock.listen()  # A pool reports before it accepts, so clients queue.
        url = self.endpoint.url
        path = path or f"/v2/models/{name}/infer"
        token = self.access.token
        self.log.write(events.Run(name=name, model=name, version=version, url=url))
        lines = [
            f"Serving {name} ({describe_version(version)}) at {url} "
            "(open it in a browser to try it)",
            f"Send requests to {url}{path} (press Ctrl-C to stop)",
        ]
        if can_chat:
            lines[1] = f"OpenAI clients use the base URL {url}/v1 (press Ctrl-C to stop)"
        values = {"url": url, "model": name, "version": version, "token": token}
        if grpc := self.endpoint.grpc:
            values["grpc"] = grpc.address
            lines.append(f"gRPC clients connect to {grpc.address}")
        if context:
            lines.append(context.describe(is_chosen=self.options.context is not None))
        if len(self.names) > 1:
            listed = ", ".join(self.names)
            lines.append(f"A request chooses its `model` from {listed}, and gets {name} by default")
        if self.options.token_file:  # Keep a long-lived token out of collected logs.
            lines.append(f"Clients need the token in {self.options.token_file}")
        elif token:
            lines.append(f"Clients need the token {token}")
        self.write_output(values | ({"context_tokens": context.tokens} if context else {}), lines)

    def reporting_demand(
        self, figures: ServingFigures, capacity: Callable[[], Capacity | None]
    ) -> AbstractContextManager[None]:
        """Log how many replicas the server wants, if other machines can join it."""
        return (
            self.log.reporting_demand(figures, capacity) if self.options.listen else nullcontext()
        )

    def tell_plan(self, plan: SplitPlan) -> None:
        """Log and print how a language model has been split."""
        from coterie.planner.split.reasons import describe_layout

        split = {key: value for key, value in asdict(plan).items() if key != "reasons"}
        number = next(self._plan_numbers)
        self.log.write(
            events.Decision(
                number=number,
                cause="start" if number == 1 else "the agents have changed",
                chosen={"strategy": describe_layout(plan), "split": split},
                reasons=list(plan.reasons),
            )
        )
        print_plan(plan)

    def tell(self, name: str, state: str, reason: str) -> None:
        """Log and print that a replica has joined or left."""
        self.log.write(events.Agent(member=name, state=state, reason=reason))
        print_change(name, state, reason)
