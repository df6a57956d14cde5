"""Runs a user's script as one of several agents, and reports how it ended."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from coterie.cluster.transport.control.messages import (
    Goodbye,
    JobRefused,
    RunFailed,
    ScriptEndedEarly,
)
from coterie.config.hidden_secrets import hide_secrets
from coterie.config.installed import install_advice
from coterie.config.user_code import shipped_code_advice
from coterie.errors import CoterieError, JobError, quoted
from coterie.machine.compute.torch_device import is_machine_error
from coterie.machine.console.output_relay import write_all
from coterie.machine.host.lent_agents import OWN_MACHINE_VARIABLE
from coterie.rounds.agents.runtime.preemption import exit_without_unwinding
from coterie.rounds.agents.runtime.raised_error import AgentFailed, AgentRefused
from coterie.rounds.agents.runtime.script_sigterm import script_sigterm
from coterie.scripts.adapters.install import adapters_installed
from coterie.scripts.files.write_watcher import current_watcher
from coterie.scripts.user_loop.batches.drawn_batches import ENDS_HERE_LINE
from coterie.scripts.user_loop.group_agent import GroupAgent, ScriptContext
from coterie.scripts.user_loop.main_module import as_main, run_main
from coterie.scripts.user_loop.output.script_output import ENDED_LINE, RETURNED_LINE, ScriptPrints
from coterie.scripts.user_loop.output.set_up_view import HIDDEN_ADVICE
from coterie.tasks.building.references import remedy_for
from coterie.tasks.sharing.loading import is_remote_agent
from coterie.tracebacks import describe_error
from coterie.training.random_state import repeatable

MISSING_FILE = (
    ". If this machine lacks the data, copy it here, send it with --input, or create the dataset "
    "with `coterie.shared_dataset` and start the run with --share-data"
)
REPEATED_ERROR = (
    "Every agent runs the whole script, and this one has ended without sharing any work, so its "
    "files may hold the work of several agents. To run it once, pass --script-mode real-ranks "
    "--ranks 1."
)


def run_script(context: ScriptContext) -> str:
    """Run a job's script as an agent, and return the reason why it ended.

    Exceptions are reported to the coordinator, which decides whether the other agents continue. If
    they do, this function raises AgentFailed.
    """
    agent = GroupAgent(context)
    prints = ScriptPrints(agent.send_output)
    try:
        with prints.forwarded(), agent.running(), _reporting_hard_exit(context, agent):
            _execute_script(context, agent)
        write_all(1, f"{RETURNED_LINE}\n".encode())  # The script may have closed `sys.stdout`.
        if script_sigterm.was_delivered:
            context.send(Goodbye())
        elif context.job.agents.in_pool and not agent.has_begun():
            return _end_without_training(context, "")
        else:
            agent.end()
    except AgentFailed:
        raise
    except CoterieError as error:
        if context.get_lost_reason():
            raise
        advice = agent.on_failure() if agent.on_failure and isinstance(error, JobError) else ""
        has_trained = agent.has_begun() and agent.loop.num_step_calls
        if advice and has_trained and agent.end_by(error, advice):  # The run saves a checkpoint.
            return "the run has ended"
        return _report_failure(context, agent, f"{error} {advice}".rstrip(), "")
    except SystemExit as end:
        return _handle_exit(context, agent, end.code, prints.last_line)
    except Exception as error:
        is_reported = agent.has_had_batch() or is_machine_error(error)
        advice = agent.on_failure() if agent.on_failure and not is_machine_error(error) else ""
        if is_reported and agent.end_by(error, advice):
            return "the run has ended"
        traceback_text = describe_error(error)
        print(hide_secrets(traceback_text), file=sys.stderr)
        reason = f"the script raised {quoted(error)}"
        if remedy := _remedy(error) or _hidden_file_advice(agent):
            reason = reason.removesuffix(".") + remedy
        if advice:
            reason = f"{reason.removesuffix('.')}. {advice}"
        return _report_failure(context, agent, reason, traceback_text)
    return ENDED_LINE


@contextmanager
def _reporting_hard_exit(context: ScriptContext, agent: GroupAgent) -> Iterator[None]:
    """Let `os._exit` end the job of a script that trains by itself, instead of losing its agent."""
    exit_now = os._exit
    caller = os.getpid(), threading.get_ident()

    def report_and_exit(status: int) -> NoReturn:
        if agent.trains_by_itself and caller == (os.getpid(), threading.get_ident()):
            os._exit = exit_now
            _handle_exit(context, agent, status, "")
            exit_without_unwinding(0)
        exit_now(status)

    os._exit = report_and_exit if context.job.is_queued_script else exit_now
    try:
        yield
    finally:
        os._exit = exit_now


def _hidden_file_advice(agent: GroupAgent) -> str:
    name = agent.training_files.view.last_hidden if agent.training_files else ""
    return f". {HIDDEN_ADVICE.format(name=name)}" if name and not agent.has_begun() else ""


def _remedy(error: Exception) -> str:
    if isinstance(error, ModuleNotFoundError) and error.name:
        return f". {install_advice(error.name)}"
    if advice := remedy_for(error):
        return f". {advice}"
    return MISSING_FILE if is_remote_agent() and _is_missing_file(error) else ""


def _is_missing_file(error: Exception) -> bool:
    """Recognise a missing file. NumPy and torchvision say so only in their messages."""
    return isinstance(error, FileNotFoundError) or "not found" in str(error)


def _handle_exit(
    context: ScriptContext, agent: GroupAgent, code: str | int | None, last_line: str
) -> str:
    """Report a call of `sys.exit`. Without an exit code it is not an error, as after --help."""
    detail = f": {last_line}" if last_line and isinstance(code, int) else ""
    reason = f"the script ended by itself with {code!r}{detail}" if code else ""
    if reason and (agent.has_begun() or not context.job.agents.in_pool):
        return _report_failure(context, agent, reason, "")
    return _end_without_training(context, reason)


def _end_without_training(context: ScriptContext, failure: str, traceback_text: str = "") -> str:
    """End the run. In a pool, such a script is a job like any other, whose files are its result."""
    if context.job.agents.in_pool and (watcher := current_watcher()):
        watcher.claim_files()
    context.send(ScriptEndedEarly(reason=failure, output=traceback_text, is_exit=True))
    context.send(Goodbye())
    return failure or ENDED_LINE


def _report_failure(
    context: ScriptContext, agent: GroupAgent, reason: str, traceback_text: str
) -> str:
    if agent.trains_by_itself and not agent.has_begun():
        return _end_without_training(context, reason, traceback_text)
    if not agent.has_begun():
        if advice := shipped_code_advice(context.job):
            reason = f"{reason.removesuffix('.')}. {advice}"
        will_retry = context.retry is not None
        context.send(JobRefused(reason=reason, traceback=traceback_text, will_retry=will_retry))
        if context.retry is not None:
            context.retry()
        if is_remote_agent() or OWN_MACHINE_VARIABLE in os.environ:  # A pool needs the exit code.
            raise AgentRefused(reason)
    elif agent.has_had_batch():
        context.send(RunFailed(reason=f"{agent.name}: {reason}", traceback=traceback_text))
    else:  # such as printing the loss of a batch that it never had
        reason += ", before it was given a batch"
        context.send(ScriptEndedEarly(reason=reason, output=traceback_text))
        context.send(Goodbye())
    return reason


def _execute_script(context: ScriptContext, agent: GroupAgent) -> None:
    job = context.job
    script = context.job.script
    assert script is not None
    path = script.locate(job.root)
    try:
        with (
            _ending_after_stop(agent),
            as_main(path, script.args),
            repeatable(job.deterministic),
            adapters_installed(agent, path, context),
        ):
            run_main(path)
    except StopIteration:  # from `next` on a loader that would have had more batches
        if not agent.has_run_ended:
            raise
        print(ENDS_HERE_LINE)
    except SystemExit as end:
        if not end.code and (watcher := current_watcher()) and watcher.touched:
            _refuse_if_repeated(context, agent)
        if end.code or not agent.has_begun():
            raise
    if job.agents.in_pool:  # Elsewhere, a script that ends without training is always an error.
        _refuse_if_repeated(context, agent)


def _refuse_if_repeated(context: ScriptContext, agent: GroupAgent) -> None:
    has_others = (context.job.agents.num_requested or context.job.num_ranks) > 1
    if has_others and not (agent.has_begun() or script_sigterm.was_delivered):
        raise JobError(REPEATED_ERROR)


@contextmanager
def _ending_after_stop(agent: GroupAgent) -> Iterator[None]:
    """Let an interrupted script end in any way, because the run is over by then."""
    try:
        yield
    except BaseException as error:
        if not (script_sigterm.was_delivered or agent.interruption.was_delivered):
            raise
        if isinstance(error, Exception) and not isinstance(error, CoterieError):
            print(hide_secrets(describe_error(error)), file=sys.stderr)
            agent.warn(f"After the run was stopped, the script raised {quoted(error)}")
