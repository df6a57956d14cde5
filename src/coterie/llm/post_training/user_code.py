"""Loads and calls the user's reward functions and tools. A model's output is only ever data."""

from __future__ import annotations

import asyncio
import importlib.util
import inspect
import json
import math
import numbers
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

from coterie.config.named_code import import_failure_text, missing_name_text
from coterie.errors import JobError, quoted
from coterie.llm.post_training.built_in_rewards import built_in, is_built_in
from coterie.tracebacks import describe_error

RESUME = "Correct the function, and resume the run."


def split_reference(name: str, root: Path) -> tuple[Path | str, str]:
    """Return the file or module of `FILE.py:NAME` or `MODULE:NAME`, and the name.

    Raises:
        JobError: If the reference is malformed, or its file does not exist.
    """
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

    def __init__(self, root: str, rewards: Sequence[str], tools: Sequence[str]) -> None:
        self._root = Path(root)
        self._modules = dict[Path, ModuleType]()
        _add_to_path(root)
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
                schema = get_json_schema(function)
            except Exception as error:
                raise JobError(
                    f"The tool {name} cannot be described to the model ({quoted(error):.200}). "
                    "Give it type hints, and a docstring with a section `Args:`."
                ) from None
            schemas.append({**schema, "function": {**schema["function"], "name": name}})
        return schemas

    def call_tools(self, calls: Sequence[Sequence[str]]) -> list[tuple[str, str]]:
        """Return the result of each call, and the error if the tool itself has raised one."""
        return [self._call_tool(name, json.loads(arguments)) for name, arguments in calls]

    def _call_tool(self, name: str, arguments: Any) -> tuple[str, str]:
        if (function := self._tools.get(name)) is None:
            return json.dumps({"error": f"There is no tool named {name}."}), ""
        try:
            inspect.signature(function).bind(**arguments)
        except TypeError as error:
            return json.dumps({"error": str(error)}), ""
        try:
            return str(_awaited(function(**arguments))), ""
        except (Exception, SystemExit) as error:  # The model may learn to avoid it.
            return json.dumps({"error": str(error)}), f"The tool {name} raised {quoted(error):.200}"

    def rewards(self, responses: Sequence[Mapping[str, Any]], num_steps: int) -> list[float]:
        """Return the summed rewards of each response. A function may skip one with None."""
        parts = [self._reward(name, each, responses, num_steps) for name, each in self._rewards]
        for response, values in zip(responses, zip(*parts, strict=True), strict=True):
            if all(value is None for value in values):
                raise JobError(
                    f"Every reward is None for a response to {response['place']}. At least one "
                    f"must be a number. {RESUME}"
                )
        return [math.fsum(filter(None, values)) for values in zip(*parts, strict=True)]

    def _reward(
        self, name: str, function: Any, responses: Sequence[Mapping[str, Any]], num_steps: int
    ) -> list[float | None]:
        try:
            if is_built_in(name):
                return [float(function(each["text"], each["answer"])) for each in responses]
            values = _awaited(function(**_accepted(function, _arguments(responses, num_steps))))
        except (Exception, SystemExit) as error:
            has_texts = isinstance(error, TypeError) and isinstance(responses[0]["completion"], str)
            hint = "The completions are texts, because the prompts are not chats. " * has_texts
            raise JobError(
                f"The reward {name} raised {quoted(error).rstrip('.')}. {hint}{RESUME}\n"
                f"{describe_error(error)}"
            ) from None
        values = values.tolist() if hasattr(values, "tolist") else values
        if not isinstance(values, list | tuple) or len(values) != len(responses):
            raise JobError(
                f"The reward {name} returned {values!r:.60} for {len(responses)} completions, but "
                f"must return a list with one number for each. {RESUME}"
            )
        return [_checked(name, *each) for each in zip(values, responses, strict=True)]

    def _load(self, name: str) -> Callable[..., Any]:
        source, attribute = split_reference(name, self._root)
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
            if known and getattr(known, "__file__", None) == str(path):
                return known
            found = known or importlib.util.find_spec(path.stem.partition(".")[0])
            is_taken = known or (found and getattr(found, "origin", None) != str(path))
            name = f"{path.stem}_{len(self._modules)}" if is_taken else path.stem
            spec: Any = importlib.util.spec_from_file_location(name, path)
            self._modules[path] = sys.modules[name] = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(self._modules[path])
        return self._modules[path]


def _add_to_path(folder: str) -> None:
    """Let a folder's modules hide installed packages, but not the standard library."""
    places = (n for n, each in enumerate(sys.path) if each.endswith("-packages"))
    sys.path.insert(next(places, len(sys.path)), folder)


def _arguments(responses: Sequence[Mapping[str, Any]], num_steps: int) -> dict[str, Any]:
    """Return the keyword arguments with which TRL calls a reward function."""
    responses = json.loads(json.dumps(responses))  # One function must not change another's input.
    names = dict.fromkeys(name for each in responses for name in each["columns"])
    return {
        **{name: [each["columns"].get(name) for each in responses] for name in names},
        "prompts": [each["prompt"] for each in responses],
        "completions": [each["completion"] for each in responses],
        "completion_ids": [each["tokens"] for each in responses],
        "trainer_state": SimpleNamespace(global_step=num_steps),
    }


def _accepted(function: Callable[..., Any], arguments: dict[str, Any]) -> dict[str, Any]:
    parameters = inspect.signature(function).parameters
    if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
        return arguments
    return {name: value for name, value in arguments.items() if name in parameters}


_LOOP = asyncio.Runner()  # The clients of asynchronous functions belong to one event loop.


def _awaited(result: Any) -> Any:
    return _LOOP.run(result) if inspect.iscoroutine(result) else result


def _checked(name: str, value: Any, response: Mapping[str, Any]) -> float | None:
    if getattr(value, "ndim", None) == 0:
        value = value.item()
    if value is None or (isinstance(value, numbers.Real) and math.isfinite(value)):
        return None if value is None else float(value)
    raise JobError(
        f"The reward {name} returned {value!r:.40}, which is not a finite number, for the response "
        f"{response['text']!r:.80} to {response['place']}. {RESUME}"
    )
