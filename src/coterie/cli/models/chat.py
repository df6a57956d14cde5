"""The `chat` command, which talks to a language model in the terminal."""

from __future__ import annotations

import gc
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TextIO

import typer

from coterie.cli.models.model_options import Source, SplitOptions
from coterie.cli.option_groups import MAX_NEW_TOKENS_FLAGS, SYSTEM_PROMPT_FLAGS, expand_options
from coterie.cli.output import DEFAULT_RUNS_FOLDER, AsJson, RunsFolder, command_output
from coterie.errors import JobError
from coterie.launch.inference.chat import MAX_TOKENS, ChatSettings, open_conversation
from coterie.machine.console.standard_streams import check_encodable
from coterie.machine.dependencies.torch_import import rare_collections
from coterie.monitor.error_lines import print_error
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.runs.log.event_text import describe_version, printable

if TYPE_CHECKING:
    from coterie.cli.output import WriteOutput
    from coterie.llm.responses.events import Event
    from coterie.serving.models.conversation import Conversation

CLEAR = "/clear"
EXIT = "/exit"
IMAGE = "/image "


@dataclass(frozen=True)
class ChatOptions(SplitOptions, ChatSettings):
    """The options of `coterie chat`."""

    system: Annotated[
        str,
        typer.Option(
            *SYSTEM_PROMPT_FLAGS,
            metavar="TEXT",
            help="The system message that starts the conversation.",
        ),
    ] = ""
    temperature: Annotated[
        float,
        typer.Option(
            metavar="T", min=0.0, help="The sampling temperature. 0 chooses the most likely tokens."
        ),
    ] = 0.0
    max_tokens: Annotated[
        int | None,
        typer.Option(
            *MAX_NEW_TOKENS_FLAGS,
            metavar="N",
            min=1,
            help=f"The maximum length of a response. Defaults to {MAX_TOKENS}.",
        ),
    ] = None
    seed: Annotated[
        int | None,
        typer.Option(metavar="N", min=0, help="The random seed, which makes sampling repeatable."),
    ] = None
    document: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="A text to put before MESSAGE, or - for standard input."),
    ] = None


@expand_options(ChatOptions)
def chat(
    source: Source,
    message: Annotated[
        str | None, typer.Argument(metavar="[MESSAGE]", help="Respond to this message and exit.")
    ] = None,
    image: Annotated[
        list[Path] | None,
        typer.Option(metavar="FILE", help="An image for the first message. Repeat it for more."),
    ] = None,
    options: ChatOptions = ChatOptions(),
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Chat with a language model.

    RUN can also be an adapter's folder or a GGUF file. Each line of standard input is one message.
    Ctrl-C stops a response, `/clear` starts a new conversation, and `/exit` or Ctrl-D ends the
    chat. If the model has a vision encoder, `/image FILE` adds an image to the next message.

        coterie chat support
        coterie chat support "How do I reset my password?"
        coterie chat support "When is the meeting?" --document notes.txt
    """
    with command_output(as_json) as write_output, rare_collections(), ExitStack() as stack:
        message = with_document(message, options.document) if options.document else message
        conversation = stack.enter_context(
            open_conversation(source, options, runs, message is not None)
        )
        if message is not None and not options.document:
            warn_of_unread_input()
        model = conversation.model
        if not model.tokenizer.chat_template:
            _warn(f"{model.name} has no chat template, so it may not have learned to chat.")
        for path in image or ():
            conversation.attach(str(path))
        is_interactive = message is None and sys.stdin.isatty()
        if is_interactive:
            print(
                f"Chatting with {printable(model.name)} ({describe_version(model.version)}). Type "
                f"{CLEAR} to start over, or {EXIT} to leave.",
                file=sys.stderr,
            )
        if not options.context and model.context.tokens < model.context.whole_tokens:
            print(f"{model.context.describe(is_chosen=False)}.", file=sys.stderr)
        for text in _messages(conversation, is_interactive) if message is None else [message]:
            try:
                _respond(conversation, text, options, write_output if as_json else None)
            except (JobError, KeyboardInterrupt) as error:
                if not is_interactive:
                    raise
                if isinstance(error, JobError):
                    print_error(str(error))
        gc.freeze()  # Collecting the imported modules would delay the exit.


def with_document(message: str | None, path: Path) -> str:
    """Put the text of a file or of standard input before a message."""
    from coterie.config.text_encoding import parse_text
    from coterie.data.files.data_file import reading

    if message is None:
        raise JobError("--document needs a MESSAGE. Add a question about the document.")
    with reading(path):
        content = sys.stdin.buffer.read() if str(path) == "-" else path.read_bytes()
        if not (text := parse_text(content, "the document", str.strip)):
            raise JobError("The document is empty. Check --document.")
    return f"{text}\n\n{message}"


def warn_of_unread_input() -> None:
    """Report piped input without reading it, since it may belong to a loop around this command."""
    with suppress(OSError, ValueError, AttributeError):
        status = os.fstat(sys.stdin.fileno())
        if stat.S_ISFIFO(status.st_mode) or status.st_size:
            _warn("Standard input is not read. To put it before the message, add `--document -`.")


def _messages(conversation: Conversation, is_interactive: bool) -> Iterator[str]:
    """Yield the messages on standard input, and carry out the commands among them."""
    if is_interactive:
        with suppress(ImportError):  # Importing it gives `input` line editing and a history.
            import readline  # noqa: F401
    while True:
        try:
            line = input("\n> " if is_interactive else "").removeprefix("\ufeff").strip()
        except EOFError, KeyboardInterrupt:
            return
        except UnicodeDecodeError as error:
            raise JobError(f"The input is not valid {error.encoding}. Convert it.") from None
        if line == EXIT:
            return
        if line == CLEAR:
            conversation.clear()
        elif line.startswith(IMAGE) and conversation.model.module.config.sub_configs:
            _attach(conversation, line.removeprefix(IMAGE).strip().strip("'\""), is_interactive)
        elif line:
            yield line


def _attach(conversation: Conversation, path: str, is_interactive: bool) -> None:
    try:
        conversation.attach(path)
    except JobError as error:
        if not is_interactive:
            raise
        print_error(str(error))


def _respond(
    conversation: Conversation, text: str, options: ChatOptions, write_json: WriteOutput | None
) -> None:
    """Print the response as it is generated, or as one line of JSON."""
    model = conversation.model
    sampling = options.sampling_for(model)
    max_tokens = options.max_tokens_for(model)
    request, num_forgotten = conversation.ask(text, sampling, max_tokens)
    if num_forgotten:
        _warn(f"The context is full, so the model forgets the {num_forgotten} oldest messages.")
    reader = model.reader(request)
    transcript = _Transcript(is_shown=write_json is None)
    reason = None
    num_tokens = 0
    try:
        for output in model.engine.stream(request):
            reason, num_tokens = output.finish_reason, num_tokens + 1
            for event in reader.add(output):
                transcript.add(event)
    finally:
        conversation.add_response(transcript.text, transcript.reasoning)
        transcript.end()
    if write_json is not None:
        thought = {"reasoning": transcript.reasoning} if transcript.reasoning else {}
        write_json({"response": transcript.text, **thought, "finish_reason": reason}, ())
    elif reason == "length":
        remedy = "Raise --max-new-tokens" if num_tokens == max_tokens else "The context is full"
        _warn(f"The response was cut off after {num_tokens} tokens. {remedy}.")


@dataclass
class _Transcript:
    """Collects a response. Its reasoning goes to standard error, so that pipes get the answer."""

    is_shown: bool
    text: str = ""
    reasoning: str = ""
    _is_in_thought: bool = False

    def add(self, event: Event) -> None:
        from coterie.llm.responses.events import Reasoning, Text

        if isinstance(event, Reasoning):
            self.reasoning = self.reasoning + event.text
            self._is_in_thought = True
            self._show(event.text, sys.stderr)
        elif isinstance(event, Text):
            piece = event.text if self.text else event.text.lstrip()
            self.text += piece
            self._end_thought()
            self._show(piece, sys.stdout)

    def end(self) -> None:
        self._end_thought()
        self._show("\n", sys.stdout)

    def _end_thought(self) -> None:
        if self._is_in_thought:
            self._is_in_thought = False
            self._show("\n\n", sys.stderr)

    def _show(self, text: str, file: TextIO) -> None:
        if self.is_shown:
            if file is sys.stdout:
                check_encodable(text)
            print(_for_terminal(text), end="", file=file, flush=True)


def _for_terminal(text: str) -> str:
    """Replace the control characters with which a response could manipulate the terminal."""
    # Unlike `printable`, this keeps the joiners that emoji and several scripts need.
    return "".join(c if c in "\n\t\u200c\u200d" else printable(c) for c in text)


def _warn(text: str) -> None:
    print(f"{WARNING_PREFIX}{printable(text)}", file=sys.stderr)
