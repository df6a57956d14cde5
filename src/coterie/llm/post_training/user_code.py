"""Loads and calls the user's reward functions and tools. A model's output is only ever data."""

from __future__ import annotations

import importlib.util
import inspect
import json
import math
import numbers
import statistics
import sys
from annotationlib import Format
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, get_type_hints
from weakref import WeakSet

from coterie.config.named_code import import_failure_text, missing_name_text, needs_caller
from coterie.errors import JobError, quoted
from coterie.llm.post_training.built_in_rewards import built_in, is_built_in
from coterie.llm.post_training.caller_functions import offered
from coterie.llm.post_training.user_calls import CallRunner, Outcome
from coterie.machine.dependencies.signatures import signature_of
from coterie.machine.dependencies.user_modules import path_before_libraries
from coterie.machine.processes.signals import Overdue
from coterie.tracebacks import describe_error

RESUME = "Correct the function, and resume the run."

Responses = Sequence[Mapping[str, Any]]

_FROM_FILES = WeakSet[ModuleType]()  # A later job reads these again, because they may be edited.


def split_reference(name: str, root: Path) -> tuple[Path | str, str]:
    """Return the file or module of `FILE.py:NAME` or `MODULE:NAME`, and the name.

    Raises:
        JobError: If the reference is malformed, or its file or its caller does not exist.
    """
    if needs_caller([name]):
        offered(name)
    source, _, attribute = name.rpartition(":")
    if not source or not attribute.isidentifier():
        raise JobError(
            f"{name!r} names no function. Write FILE.py:FUNCTION. The built-in rewards are exact, "
            "number, regex:PATTERN and schema:FILE."
        )
    if not source.endswith(".py"):
        return source, attribute
    if not (path := root / source).is_file():
        raise JobError(f"{name} names the file {path}, which does not exist. Check the path.")
    return path.resolve(), attribute


class UserCode:
    """The rewards and tools of a job. Its public methods take and return JSON values."""

    def __init__(
        self,
        root: str,
        rewards: Sequence[str],
        tools: Sequence[str],
        runner: CallRunner | None = None,
    ) -> None:
        self._root = Path(root)
        self._runner = runner or CallRunner()
        self._modules = dict[Path, ModuleType]()
        self._rewards = [
            (name, built_in(name, self._root) if is_built_in(name) else self._load(name))
            for name in rewards
        ]
        self._tools = {name.rpartition(":")[2]: self._load(name) for name in tools}
        if len(self._tools) < len(tools):
            raise JobError("Two tools have the same name. Rename or remove one of them.")

    def tool_schemas(self) -> list[dict[str, Any]]:
        """Describe the tools from their type hints and docstrings, as transformers does."""
        schemas = []
        for name, function in self._tools.items():
            from transformers.utils.chat_template_utils import get_json_schema

            try:
                schema = get_json_schema(_as_function(function))
            except Exception as error:
                raise JobError(
                    f"The tool {name} cannot be described to the model ({quoted(error):.200}). "
                    "Give it type hints, and a docstring with a section `Args:`."
                ) from None
            schemas.append({**schema, "function": {**schema["function"], "name": name}})
        return schemas

    def call_tools(self, calls: Sequence[Sequence[str]]) -> list[tuple[str, str]]:
        """Return the result of each call, and a warning if the tool itself has failed."""
        bound = [self._bound_tool(name, json.loads(arguments)) for name, arguments in calls]
        outcomes = zip(calls, self._runner.run(bound), strict=True)
        return [self._tool_result(name, outcome) for (name, _), outcome in outcomes]

    def _bound_tool(self, name: str, arguments: Any) -> Callable[[], Any]:
        if (function := self._tools.get(name)) is None:
            return partial(_error_result, f"There is no tool named {name}.")
        try:
            signature_of(_as_function(function)).bind(**arguments)
        except TypeError as error:
            return partial(_error_result, error)
        return partial(function, **arguments)

    def _tool_result(self, name: str, outcome: Outcome) -> tuple[str, str]:
        value, error = outcome
        if error is None:
            try:
                return str(value), ""
            except Exception as failure:
                error = failure
        if isinstance(error, Overdue):
            text = f"The tool {name} exceeded the time limit of {self._runner.timeout_s or 0:g} s."
            return _error_result(text), text
        return _error_result(error), f"The tool {name} raised {quoted(error):.200}"

    def rewards(
        self, responses: Responses, trainer_state: Mapping[str, Any]
    ) -> tuple[list[list[float | None] | None], dict[str, float]]:
        """Call each reward with all responses.

        Returns:
            The values of each reward, or None in their place if it has exceeded the time limit,
            and the mean of each metric that the rewards have logged.
        """
        logged = defaultdict[str, list[float]](list)

        def log_metric(name: str, value: float) -> None:
            if math.isfinite(value):
                logged[str(name)].append(float(value))

        def call(name: str, function: Any) -> Any:
            if is_built_in(name):
                return [function(each["text"], each["answer"]) for each in responses]
            arguments = {**_arguments(responses, trainer_state), "log_metric": log_metric}
            values = function(**_accepted(function, arguments))
            return [*values] if isinstance(values, Iterator) else values

        outcomes = self._runner.run([partial(call, *each) for each in self._rewards])
        named = zip(self._rewards, outcomes, strict=True)
        values = [_values(name, outcome, responses) for (name, _), outcome in named]
        return values, {name: statistics.fmean(each) for name, each in [*logged.items()] if each}

    def _load(self, name: str) -> Callable[..., Any]:
        if needs_caller([name]):
            return offered(name)
        source, attribute = split_reference(name, self._root)
        _add_to_path(str(self._root))
        try:
            module = self._import(source) if isinstance(source, Path) else import_module(source)
        except (Exception, SystemExit) as error:
            text = import_failure_text(name.rpartition(":")[0], error)
            raise JobError(f"{text}\n{describe_error(error)}") from None
        if not callable(function := getattr(module, attribute, None)):
            raise JobError(missing_name_text(name, attribute, dir(module)))
        return function  # type: ignore[no-any-return]

    def _import(self, path: Path) -> ModuleType:
        if path not in self._modules:
            _add_to_path(str(path.parent))  # The file may import its neighbours.
            known = sys.modules.get(path.stem)
            if known and known not in _FROM_FILES and getattr(known, "__file__", None) == str(path):
                return known
            found = known or importlib.util.find_spec(path.stem.partition(".")[0])
            is_taken = known or (found and getattr(found, "origin", None) != str(path))
            name = f"{path.stem}_{len(self._modules)}" if is_taken else path.stem
            spec: Any = importlib.util.spec_from_file_location(name, path)
            self._modules[path] = sys.modules[name] = importlib.util.module_from_spec(spec)
            _FROM_FILES.add(self._modules[path])
            spec.loader.exec_module(self._modules[path])
        return self._modules[path]


def _add_to_path(folder: str) -> None:
    """Let a folder's modules hide installed packages, but not the standard library."""
    earlier = path_before_libraries()
    if folder not in earlier:
        sys.path.insert(len(earlier), folder)


def _as_function(tool: Any) -> Any:
    """Return a function that describes a callable, without the arguments that are already bound."""
    # A partial object also passes for a routine.
    if not isinstance(tool, partial) and (inspect.isroutine(tool) or inspect.isclass(tool)):
        return tool
    inner = tool
    while isinstance(inner, partial):
        inner = inner.func
    described = inner if hasattr(inner, "__name__") else type(inner).__call__
    signature = signature_of(tool)
    bound = tool.keywords if isinstance(tool, partial) else {}
    free = {name: each for name, each in signature.parameters.items() if name not in bound}
    hints = get_type_hints(described, format=Format.FORWARDREF)

    def function() -> None: ...

    vars(function)["__signature__"] = signature.replace(parameters=[*free.values()])
    function.__annotations__ = {k: v for k, v in hints.items() if k in (*free, "return")}
    function.__doc__ = described.__doc__ or inner.__doc__
    return function


def _error_result(error: object) -> str:
    return json.dumps({"error": str(error)})  # The model may learn to avoid it.


def _arguments(responses: Responses, trainer_state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments with which TRL calls a reward function."""
    responses = json.loads(json.dumps(responses))  # One function must not change another's input.
    names = dict.fromkeys(name for each in responses for name in each["columns"])
    return {
        **{name: [each["columns"].get(name) for each in responses] for name in names},
        "prompts": [each["prompt"] for each in responses],
        "completions": [each["completion"] for each in responses],
        "completion_ids": [each["tokens"] for each in responses],
        "trainer_state": SimpleNamespace(**trainer_state),
        "log_extra": lambda column, values: None,  # A run has no table of completions to extend.
    }


def _accepted(function: Callable[..., Any], arguments: dict[str, Any]) -> dict[str, Any]:
    parameters = signature_of(function).parameters
    if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
        return arguments
    return {name: value for name, value in arguments.items() if name in parameters}


def _values(name: str, outcome: Outcome, responses: Responses) -> list[float | None] | None:
    values, error = outcome
    if isinstance(error, Overdue):
        return None
    if error is not None:
        has_texts = isinstance(error, TypeError) and isinstance(responses[0]["completion"], str)
        hint = "The completions are texts, because the prompts are not chats. " * has_texts
        raise JobError(
            f"The reward {name} raised {quoted(error).rstrip('.')}. {hint}{RESUME}\n"
            f"{describe_error(error)}"
        )
    values = values.tolist() if hasattr(values, "tolist") else values
    if not isinstance(values, list | tuple) or len(values) != len(responses):
        raise JobError(
            f"The reward {name} returned {values!r:.60} for {len(responses)} completions, but "
            f"must return a list with one number for each. {RESUME}"
        )
    return [_checked(name, *each) for each in zip(values, responses, strict=True)]


def _checked(name: str, value: Any, response: Mapping[str, Any]) -> float | None:
    if getattr(value, "ndim", None) == 0:
        value = value.item()
    if value is None or (isinstance(value, numbers.Real) and not math.isinf(value)):
        return None if value is None or math.isnan(value) else float(value)  # as in TRL
    raise JobError(
        f"The reward {name} returned {value!r:.40}, which is not a finite number, for the response "
        f"{response['text']!r:.80} to {response['place']}. {RESUME}"
    )
