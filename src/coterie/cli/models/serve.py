"""The `serve` command."""

from __future__ import annotations

from coterie.cli.models.model_options import Sources
from coterie.cli.models.serve_options import ServeOptions
from coterie.cli.option_groups import expand_options
from coterie.cli.output import AsJson, command_output


@expand_options(ServeOptions)
def serve(source: Sources, options: ServeOptions, as_json: AsJson = False) -> None:
    """Serve a trained model over HTTP.

    The server switches to newer weights as the run saves them. Stop it with Ctrl-C or SIGTERM. A
    language model gets an OpenAI-compatible API and a chat page. Several LoRA adapters share one
    copy of their base model, and each request chooses an adapter by its name.

        coterie serve digits
        coterie serve digits --host 0.0.0.0 --token-file digits.token
        coterie serve support sales
        coterie serve big --agents 3 --memory 2GB
    """
    with command_output(as_json) as write_output:
        from coterie.launch.inference.serve import serve as serve_models

        serve_models(source, options, write_output)
