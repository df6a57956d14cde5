"""The exceptions that Coterie raises. Each message names the problem and the remedy."""

import json
import re

EXIT_FAILED = 1  # exit code of a process that may be started again
EXIT_REFUSED = 2  # exit code of one that would be refused again
EXIT_TERMINATED = 143  # exit code of an agent that has received SIGTERM


class CoterieError(Exception):
    """The base class of all errors that Coterie raises on purpose."""


class JobError(CoterieError, ValueError):
    """A job, an option or an input file is invalid."""


class UserCodeError(JobError):
    """The user's code raised an exception, kept as `__cause__`, or returned an invalid value."""


class SampleError(JobError):
    """A sample of a batch cannot be read. The model is intact, so the run saves its steps."""


class StrategyError(JobError):
    """A strategy is malformed, or cannot be used with this job."""


class CheckpointError(CoterieError):
    """A checkpoint is damaged, belongs to another model, or could not be written."""


class TrainingError(CoterieError):
    """The run cannot continue, for example because the loss is not finite."""


class NonFiniteError(TrainingError):
    """An agent computed a non-finite value. Its round is dropped, and the others continue."""


class JoinError(CoterieError):
    """An agent could not be reached, was refused, or did not join in time."""


class Aborted(CoterieError):
    """A synchronisation was aborted because an agent left. The contribution is kept and retried."""


class PeerUnreachable(Aborted):
    """The link to another agent has been silent for too long, or cannot be opened."""

    def __init__(self, peer: str) -> None:
        super().__init__(f"{peer} is unreachable")
        self.peer = peer


class Unavailable(CoterieError):
    """The model cannot take a request at the moment."""

    retry_after_s = 1


class KnowledgeUpdateError(CoterieError):
    """A knowledge update is unreadable, does not fit the student or would harm it."""


def quoted(error: BaseException) -> str:
    """Return an error's message as one line, after its class name if it is not a CoterieError.

    >>> quoted(JobError("The batch is empty.")), quoted(ValueError("too\\n  small"))
    ('The batch is empty.', 'ValueError: too small')
    """
    text = " ".join(str(error).split())
    return text if isinstance(error, CoterieError) else f"{type(error).__name__}: {text}"


def quoted_json(value: object) -> str:
    """Return the start of a value as JSON, in which only invisible characters are escaped.

    >>> print(quoted_json(["三室", None, "\\ud800"]))
    ["三室", null, "\\ud800"]
    """
    text = json.dumps(value, ensure_ascii=False, default=str)[:60]
    return "".join(c if c.isprintable() else json.dumps(c)[1:-1] for c in text)


def format_size(num_bytes: float, unit: str) -> str:
    """Format a size in "kB", "MB" or "GB", with at least three significant digits.

    >>> format_size(1_472_000_000, "MB"), format_size(1_472_000_000, "GB")
    ('1,472 MB', '1.47 GB')
    """
    size = num_bytes / {"kB": 1e3, "MB": 1e6, "GB": 1e9}[unit]
    return f"{size:,.0f} {unit}" if size >= 100 else f"{size:.3g} {unit}"


def for_queued_job(remedy: str) -> str:
    """Replace the advice to resume after a fix, since a queued job would run its frozen code again.

    >>> for_queued_job("Correct the function, and resume the run.")
    'Correct the function, and submit the job again.'
    """
    return re.sub(r"\b(and|then) resume( the run)?(?=\.?$)", r"\1 submit the job again", remedy)
