"""Reading and writing YAML 1.2 as plain values. What is written reads back equal."""

from __future__ import annotations

import math
import re
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from coterie.config.text_encoding import parse_text
from coterie.config.validation import quoted_value
from coterie.errors import JobError

MAX_FILE_BYTES = 1 << 19  # PyYAML takes seconds to parse larger files
MAX_DEPTH = 40  # levels of mappings and lists
MAX_VALUES = 100_000
NBSP_VALUE = ":\u00a0"  # common in text copied from web pages, but not a separator in YAML


class YesNoWord(str):
    """An unquoted yes, no, on or off, which is a boolean in YAML 1.1 and a string in YAML 1.2.

    >>> YesNoWord("off") == "off"
    True
    """


def read_yaml(text: str, source: str) -> Any:
    """Parse YAML into plain values, or raise a JobError that starts with `source`.

    >>> read_yaml("{lr: 1e-3, batch: 0100, minutes: 1:30}", "job.yaml")
    {'lr': 0.001, 'batch': 100, 'minutes': '1:30'}
    """
    try:
        return yaml.load(text, Loader=_Loader)  # a SafeLoader
    except (yaml.YAMLError, ValueError) as error:  # ValueError: too many digits, or a wrong !!tag
        found = " ".join(str(error).split())
        raise JobError(f"{source}: Invalid YAML: {found}.{_remedy(text, error)}") from None


def _remedy(text: str, error: Exception) -> str:
    if r"'\t'" in str(error):
        return " Indent with spaces instead of tabs."
    lines = enumerate(text.splitlines(), start=1)
    if number := next((number for number, line in lines if NBSP_VALUE in line), None):
        return f" Line {number} has a no-break space after ':'. Replace it with a space."
    return ""


def read_mapping(path: Path, what: str) -> dict[str, Any]:
    """Read the mapping in a YAML file, or raise JobError. `what` names the type of file.

    Keys that start with `x-` are dropped. They hold anchors for use elsewhere in the file.
    """
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)  # it may be a device that never ends
    except OSError as error:
        raise JobError(
            f"Cannot read the {what} file {path}: {error.strerror or error}. Check the path."
        ) from None
    if len(content) > MAX_FILE_BYTES:
        raise JobError(
            f"The {what} file {path} is larger than {MAX_FILE_BYTES >> 10} KiB. Keep data in "
            "separate files."
        )
    data = parse_text(content, f"a {what} file at {path}", lambda text: read_yaml(text, str(path)))
    if data is None:
        raise JobError(f"{path}: This {what} file is empty. Add its keys.")
    if not isinstance(data, dict):
        raise JobError(
            f"{path}: A {what} file must be a mapping of keys to values, not {quoted_value(data)}."
        )
    return {key: value for key, value in data.items() if not key.startswith("x-")}


def write_yaml(values: Any) -> str:
    """Return plain values as YAML that `read_yaml` reads back.

    >>> write_yaml({"lr": 0.001, "name": "1e-3"})
    "lr: 0.001\\nname: '1e-3'\\n"
    """
    return yaml.dump(values, Dumper=_Dumper, sort_keys=False)


def write_inline(value: Any) -> str:
    """Return a plain value as one line of YAML, for use after a key.

    >>> write_inline({"lr": 0.001, "layers": [1, 2]}), write_inline(None)
    ('{lr: 0.001, layers: [1, 2]}', 'null')
    """
    text = yaml.dump(
        value, Dumper=_Dumper, sort_keys=False, default_flow_style=True, width=math.inf
    )
    return text.removesuffix("...\n").strip()


class _NodeSize(NamedTuple):
    """The size of a value once all its aliases are expanded."""

    num_values: int
    depth: int


_TAG = "tag:yaml.org,2002:"
_YES_NO_TAG = "!yes-no"
_LINE_ENDS = "\0\r\n\x85\u2028\u2029"  # as PyYAML's scanner has them
_INT = re.compile(
    # Also 1_000 and 0b11, which YAML 1.1 and Python read alike.
    r"[-+]?([0-9]+|[1-9][0-9]{0,2}(_[0-9]{3})+|0b[01]+|0o[0-7]+|0x[0-9a-fA-F]+)$"
)
_FLOAT = re.compile(
    r"([-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?|[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN))$"
)
_RESOLVERS = (  # of plain values in YAML 1.2: tag, pattern, possible first characters
    ("bool", re.compile(r"(true|True|TRUE|false|False|FALSE)$"), "tTfF"),
    ("int", _INT, "-+0123456789"),
    ("float", _FLOAT, "-+.0123456789"),
    ("null", re.compile(r"(~|null|Null|NULL|)$"), ["~", "n", "N", ""]),
    ("merge", re.compile(r"<<$"), "<"),
)
_YES_NO = re.compile(r"(yes|Yes|YES|no|No|NO|on|On|ON|off|Off|OFF)$")


class _Loader(yaml.SafeLoader):
    """A loader for YAML 1.2. PyYAML's own reads 0100 as 64, 1:30 as 90 and off as False.

    Keys are always strings, so that a task can be named `no` or `1`. Duplicate keys are refused.
    """

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._depth = 0
        self._sizes: dict[int, _NodeSize] = {}  # of complete nodes, by their id
        self._num_values = 0

    def compose_node(self, parent: Any, index: Any) -> yaml.Node:
        """Compose a value, and refuse it if it is too deep or too large with aliases expanded."""
        self._depth += 1
        mark = self.get_mark()
        is_alias = self.check_event(yaml.AliasEvent)
        if self._depth > MAX_DEPTH:
            raise yaml.composer.ComposerError(None, None, f"more than {MAX_DEPTH} levels", mark)
        num_before = self._num_values
        node = super().compose_node(parent, index)
        assert node is not None
        if is_alias:
            size = self._sizes.get(id(node))
            if size is None:
                problem = "a value that contains itself"
                raise yaml.composer.ComposerError(None, None, problem, mark)
            self._num_values += size.num_values
        else:
            self._num_values += 1
            size = _NodeSize(self._num_values - num_before, 1 + self._max_inner_depth(node))
            self._sizes[id(node)] = size
        if self._num_values > MAX_VALUES or self._depth + size.depth > MAX_DEPTH + 1:
            problem = f"more than {MAX_VALUES:,} values or {MAX_DEPTH} levels with all aliases"
            raise yaml.composer.ComposerError(None, None, problem, mark)
        self._depth -= 1
        return node

    def _max_inner_depth(self, node: yaml.Node) -> int:
        if isinstance(node, yaml.ScalarNode):
            return 0
        inner = node.value
        if isinstance(node, yaml.MappingNode):
            inner = [value for _, value in inner]
        return max((self._sizes[id(each)].depth for each in inner), default=0)

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        node: yaml.MappingNode = super().compose_mapping_node(anchor)
        keys = [key.value for key, _ in node.value if isinstance(key, yaml.ScalarNode)]
        counts = Counter(keys)
        invalid = [f"the key {key!r} twice" for key in keys if counts[key] > 1]
        invalid += [f"the key {key!r}" for key in keys if NBSP_VALUE in key]
        if invalid:
            raise yaml.composer.ComposerError(None, None, invalid[0], node.start_mark)
        node.value = [(_text_key(key), value) for key, value in node.value]
        return node

    def scan_to_next_token(self) -> None:
        """Skip spaces, comments and line ends, and tabs except in indentation."""
        line_of_token = self.line if self.column else None  # the line of the previous token
        super().scan_to_next_token()
        while self.peek() == "\t":
            num = self._num_blanks()
            is_indentation = self.line != line_of_token and not self.flow_level
            if is_indentation and self.peek(num) not in f"#{_LINE_ENDS}":
                return
            self.forward(num)
            super().scan_to_next_token()

    def scan_plain_spaces(self, indent: int, start_mark: yaml.Mark) -> list[str] | None:
        """Skip the blanks within an unquoted string, and return the text that they stand for."""
        blanks = self.prefix(self._num_blanks())
        self.forward(len(blanks))
        if self.peek() in _LINE_ENDS:
            found: list[str] | None = super().scan_plain_spaces(indent, start_mark)
            return found
        return [blanks] if blanks else []

    def _num_blanks(self) -> int:
        num = 0
        while self.peek(num) in (" ", "\t"):
            num += 1
        return num


def _text_key(key: yaml.Node) -> yaml.Node:
    if not isinstance(key, yaml.ScalarNode) or key.tag == f"{_TAG}merge":
        return key
    return yaml.ScalarNode(f"{_TAG}str", key.value, key.start_mark, key.end_mark, key.style)


def _construct_int(loader: _Loader, node: yaml.ScalarNode) -> int:
    text = loader.construct_scalar(node)
    return int(text, 0 if re.match(r"[-+]?0[box]", text) else 10)


class _Dumper(yaml.SafeDumper):
    """A dumper whose output means the same in YAML 1.1 and 1.2."""

    def analyze_scalar(self, scalar: str) -> Any:
        """Write text in any script as it is, unless it has characters that a reader cannot see."""
        is_visible = all(char.isprintable() or char in "\n\u3000\u200c" for char in scalar)
        self.allow_unicode = is_visible and scalar.strip("\u3000") == scalar
        return super().analyze_scalar(scalar)


_Loader.yaml_implicit_resolvers = {}  # drop the rules of YAML 1.1
for _name, _pattern, _first in _RESOLVERS:
    _Loader.add_implicit_resolver(_TAG + _name, _pattern, list(_first))
    _Dumper.add_implicit_resolver(_TAG + _name, _pattern, list(_first))
_Loader.add_implicit_resolver(_YES_NO_TAG, _YES_NO, list("yYnNoO"))
_Loader.add_constructor(_YES_NO_TAG, lambda loader, node: YesNoWord(node.value))
_Loader.add_constructor(f"{_TAG}int", _construct_int)
_Dumper.add_representer(YesNoWord, _Dumper.represent_str)
