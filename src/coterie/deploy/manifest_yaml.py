"""Reads and writes YAML as kubectl understands it: version 1.1, with several documents per file."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml

from coterie.config.text_encoding import decode_text
from coterie.errors import JobError

if TYPE_CHECKING or not yaml.__with_libyaml__:
    from yaml import SafeLoader
else:  # definitions of custom resources have megabytes
    from yaml import CSafeLoader as SafeLoader

Fields = dict[str, Any]

MAX_VALUES = 1_000_000  # per file, with all aliases expanded
_TAG = "tag:yaml.org,2002:"
_NO_TEXT_TO_KUBECTL = re.compile(r"[yYnN]|[-+]?(0[oOxXbB]\w+|[\d_]*\.?[\d_]+([eE][-+]?\d+)?)")


def write_documents(documents: Iterable[Fields]) -> str:
    """Serialise documents, omitting the fields that are None.

    >>> write_documents([{"a": "n", "b": None}, {"c": "1e3"}])
    "a: 'n'\\n---\\nc: '1e3'\\n"
    """
    plain = _without_nulls(list(documents), iter(range(MAX_VALUES)))
    return yaml.dump_all(plain, Dumper=_Dumper, sort_keys=False, width=1000, allow_unicode=True)


def read_documents(path: Path) -> list[Any]:
    """Read a file's documents, treating null as absent, or raise `JobError`."""
    try:
        documents = yaml.load_all(decode_text(path.read_bytes()), Loader=_Loader)
        allowance = iter(range(MAX_VALUES))
        return [_without_nulls(each, allowance) for each in documents if each is not None]
    except OSError as error:
        raise JobError(f"The file cannot be read: {error.strerror}. Check its name.") from None
    except UnicodeDecodeError:
        raise JobError("The file has an unknown encoding. Save it as UTF-8.") from None
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        found = " ".join(str(error).replace('in "<unicode string>",', "in").split())
        raise JobError(f"The file is not valid YAML: {found}") from None


def _without_nulls(value: Any, allowance: Iterator[int]) -> Any:
    if next(allowance, None) is None:
        raise ValueError(f"more than {MAX_VALUES:,} values")
    if isinstance(value, dict):
        return {str(k): _without_nulls(v, allowance) for k, v in value.items() if v is not None}
    if isinstance(value, list):
        return [_without_nulls(each, allowance) for each in value]
    return value


class _Loader(SafeLoader):
    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> Any:
        seen = set()
        for key in (key for key, _ in node.value if isinstance(key, yaml.ScalarNode)):
            if key.value in seen:
                raise ValueError(f"duplicate key {key.value!r} in line {key.start_mark.line + 1}")
            seen.add(key.value)
        return super().construct_mapping(node, deep)


class _Dumper(yaml.SafeDumper):
    def represent_str(self, data: str) -> yaml.ScalarNode:
        style = "|" if "\n" in data else "'" if _NO_TEXT_TO_KUBECTL.fullmatch(data) else None
        if re.search("[\x85\u2028\u2029]", data):  # Parsers treat these as line breaks.
            style = '"'
        return self.represent_scalar(f"{_TAG}str", data, style)


_Dumper.add_representer(str, _Dumper.represent_str)
for _name in ("timestamp", "value"):
    _Loader.add_constructor(_TAG + _name, lambda loader, node: node.value)
