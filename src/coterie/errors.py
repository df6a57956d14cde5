"""The exceptions. Each message says what was expected, what was found and what to do."""

from coterie.former_names import add_former_names

EXIT_FAILED = 1  # exit code of a process that may be started again
EXIT_REFUSED = 2  # exit code of one that would be refused again
EXIT_TERMINATED = 143  # exit code of an agent that has received SIGTERM


class CoterieError(Exception):
    """Base class of all errors that Coterie raises on purpose; the message is for the user."""


class JobError(CoterieError, ValueError):
    """A job, an option or a file of the user is invalid."""


class UserCodeError(JobError):
    """The user's own code raised an exception, which is the cause, or returned something wrong."""


class StrategyError(JobError):
    """A strategy is malformed, or cannot be used with this job."""


class CheckpointError(CoterieError):
    """A checkpoint is damaged, belongs to another model, or could not be written."""


class TrainingError(CoterieError):
    """The run cannot continue: the loss is not finite, or too few members are left."""


class NonFiniteError(TrainingError):
    """A member computed a non-finite value: its round is dropped, the other members continue."""


class JoinError(CoterieError):
    """An agent could not be reached, was refused, or did not join in time."""


class Aborted(CoterieError):
    """A synchronisation was aborted because a member left; the contribution is kept and retried."""


class KnowledgeUpdateError(CoterieError):
    """A knowledge update is unreadable, does not fit the student or would harm it."""


def quoted(error: BaseException) -> str:
    """An error in one line. Errors from outside Coterie are prefixed with their class.

    >>> quoted(JobError("expected a batch, found none")), quoted(ValueError("too\\n  small"))
    ('expected a batch, found none', 'ValueError: too small')
    """
    text = " ".join(str(error).split())
    return text if isinstance(error, CoterieError) else f"{type(error).__name__}: {text}"


add_former_names(globals())
