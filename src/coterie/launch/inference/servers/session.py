"""Holds a running server's settings, port and log, and reports its address and its replicas."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

from coterie.launch.display.output import WriteOutput
from coterie.launch.inference.on_agents import print_change, print_plan
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.runs.log import events
from coterie.runs.log.event_text import describe_version

if TYPE_CHECKING:
    from coterie.model_split import SplitPlan
    from coterie.serving.demand import Capacity
    from coterie.serving.figures import ServingFigures
    from coterie.serving.http.access import Access
    from coterie.serving.http.endpoint import Endpoint
    from coterie.serving.models.model import Context
    from coterie.serving.serving_log import ServingLog


@dataclass(frozen=True)
class ServeSession:
    """The state that the parts of a server share."""

    sources: Sequence[str]
    names: Sequence[str]  # under which the sources are served
    settings: ServeSettings
    access: Access
    endpoint: Endpoint
    log: ServingLog
    write_output: WriteOutput
    _plan_numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))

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
            # Replicas report before the server accepts, so clients have to queue.
            self.endpoint.sock.listen()
        url = self.endpoint.url
        path = path or f"/v2/models/{name}/infer"
        token = self.access.token
        self.log.write(events.Run(name=name, model=name, version=version, url=url))
        lines = [
            f"Serving {name} ({describe_version(version)}) at {url} "
            "(open it in a browser to try it)"
        ]
        if can_chat:
            lines.append(f"OpenAI clients use the base URL {url}/v1 (press Ctrl-C to stop)")
        else:
            lines.append(f"Send requests to {url}{path} (press Ctrl-C to stop)")
        values: dict[str, Any] = {"url": url, "model": name, "version": version, "token": token}
        grpc = self.endpoint.grpc
        if grpc:
            values["grpc"] = grpc.address
            lines.append(f"gRPC clients connect to {grpc.address}")
        if context:
            values["context_tokens"] = context.tokens
            lines.append(context.describe(is_chosen=self.settings.context is not None))
        if len(self.names) > 1:
            listed = ", ".join(self.names)
            lines.append(f"A request chooses its `model` from {listed}, and gets {name} by default")
        if self.settings.token_file:  # Keep a long-lived token out of collected logs.
            lines.append(f"Clients need the token in {self.settings.token_file}")
        elif token:
            lines.append(f"Clients need the token {token}")
        self.write_output(values, lines)

    def reporting_demand(
        self, figures: ServingFigures, capacity: Callable[[], Capacity | None]
    ) -> AbstractContextManager[None]:
        """Log how many replicas the server wants, if other machines can join it."""
        if not self.settings.listen:
            return nullcontext()
        return self.log.reporting_demand(figures, capacity)

    def tell_plan(self, plan: SplitPlan) -> None:
        """Log and print how a language model has been split."""
        from coterie.split.planning.reasons import describe_layout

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
