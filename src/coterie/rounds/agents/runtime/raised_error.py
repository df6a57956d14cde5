"""Reports exceptions in an agent, including those of the user's code, to the coordinator."""

from __future__ import annotations

import gc
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from coterie.cluster.transport.control.messages import OUT_OF_MEMORY, CodeRaised, ScriptOutput
from coterie.errors import CoterieError, SampleError, TrainingError, UserCodeError, quoted
from coterie.machine.compute.less_memory import SampleTooLarge
from coterie.machine.compute.torch_device import empty_cache, free_bytes, is_out_of_memory
from coterie.tasks.building.references import remedy_for
from coterie.tracebacks import describe_error, root_of, traceback_of
from coterie.training.learner import ModelLearner
from coterie.training.user_loop import ScriptRaised

MAX_REASON_CHARS = 500
MAX_TRACEBACK_CHARS = 20_000
MAX_LINES = 40  # the last lines of a traceback
MAX_LINE_CHARS = 1000


class AgentFailed(TrainingError):
    """This agent has failed and may be restarted. The coordinator already knows why."""


class AgentRefused(CoterieError):
    """This remote agent cannot run the job, which its exit code shows. The coordinator knows."""


def describe_raised(error: Exception) -> CodeRaised:
    """Build the message that describes an exception to the coordinator."""
    is_certain = isinstance(error, ScriptRaised) and error.is_certain_elsewhere
    # A machine's agents read the same files, so a takeover would only lose the newest steps.
    is_certain = is_certain or isinstance(error, SampleError)
    raised = _raised_by(error)
    remedy = "then resume" if isinstance(error, UserCodeError | SampleError) else remedy_for(raised)
    if isinstance(error, ScriptRaised) and error.advice:
        remedy = f"{remedy} {error.advice}".lstrip()
    return CodeRaised(
        reason=quoted(error if isinstance(error, UserCodeError) else raised)[:MAX_REASON_CHARS],
        remedy=str(error) if isinstance(error, SampleTooLarge) else remedy,
        traceback=traceback_of(raised)[-MAX_TRACEBACK_CHARS:],
        place=OUT_OF_MEMORY if is_out_of_memory(raised) else _place_of(raised),
        is_certain_elsewhere=is_certain,
    )


def _raised_by(error: Exception) -> BaseException:
    """Return the original exception of the user's code."""
    return error.error if isinstance(error, ScriptRaised) else root_of(error)


def _place_of(error: BaseException) -> str:
    """Describe an exception by its class and the line that raised it."""
    frames = traceback.extract_tb(error.__traceback__)
    line = f"{Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else "an unknown line"
    return f"{type(error).__name__} in {line}"


def with_fitting_batch(
    message: CodeRaised, error: Exception, learner: ModelLearner, batch: int
) -> CodeRaised:
    """Add the fraction of the batch that would fit, if a step ran out of memory."""
    if message.place != OUT_OF_MEMORY or not batch or isinstance(error, SampleTooLarge):
        return message
    traceback.clear_frames(_raised_by(error).__traceback__)  # their variables hold the memory
    gc.collect()
    empty_cache()
    from coterie.rounds.agents.profiling.speed import fitting_fraction

    fraction = fitting_fraction(learner, batch, free_bytes(learner.setup.device))
    return message.model_copy(update={"fitting_fraction": fraction})


@contextmanager
def errors_on_screen(send: Callable[[ScriptOutput], None]) -> Iterator[None]:
    """Also send the coordinator the traceback of any error that ends a thread or this block."""

    def show(error: BaseException) -> None:
        for line in describe_error(error).splitlines()[-MAX_LINES:]:
            send(ScriptOutput(text=line[:MAX_LINE_CHARS]))

    def show_in_thread(details: threading.ExceptHookArgs) -> None:
        print_error(details)
        if details.exc_value is not None and details.exc_type is not SystemExit:
            show(details.exc_value)

    print_error, threading.excepthook = threading.excepthook, show_in_thread
    try:
        yield
    except CoterieError:  # its message is enough
        raise
    except Exception as error:
        show(error)
        raise
    finally:
        threading.excepthook = print_error
