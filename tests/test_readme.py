"""The English and the Chinese README agree, and a stranger can follow them."""

import re

import pytest

from tests.support.manual import ROOT, invoke

ENGLISH, CHINESE = ((ROOT / name).read_text("utf-8") for name in ("README.md", "README.zh.md"))
TRANSLATED_NAMES = {"房价": "houses", "是否成交": "sold", "README.md": "README.zh.md"}
FACTS = {
    "commands": r"^((?:coterie|git|make|pip|python) .*?) *(?:#.*)?$",
    "code": r"`([^`\n]+)`",
    "links": r"\]\((.*?)\)",
    "numbers": r"[0-9]+(?:\.[0-9]+)?",
}


def passages(text):
    """Split a page into paragraphs and rows of tables, without the note on the translation."""
    return [each for each in re.split(r"\n\n|\n(?=[|-])", text) if not each.startswith(">")]


@pytest.mark.parametrize("kind", FACTS)
def test_both_readmes_agree_in_each_passage(kind):
    translated = re.sub("|".join(TRANSLATED_NAMES), lambda name: TRANSLATED_NAMES[name[0]], CHINESE)
    english, chinese = (
        [sorted(re.findall(FACTS[kind], each, re.MULTILINE)) for each in passages(text)]
        for text in (ENGLISH, translated)
    )
    assert any(english)
    assert english == chinese


def test_pip_never_looks_up_the_name():
    targets = re.findall(r"pip install (.*)", ENGLISH)
    assert targets
    assert [each for each in targets if "coterie" in each and " @ " not in each] == []


def test_a_reader_without_a_clone_gets_every_example(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for command in re.findall(r"coterie examples \w+", ENGLISH):
        invoke(command)
    paths = re.findall(r"examples/\S+", ENGLISH)
    assert paths
    assert [path for path in paths if not (tmp_path / path).exists()] == []
