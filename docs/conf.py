"""Sphinx configuration of the manual. `make docs` builds the site in build/docs.

The pages are plain Markdown that also reads well in the repository. What only the site needs, its
navigation and the treatment of links that leave the manual, is added here while they are read.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import coterie

DOCS = Path(__file__).resolve().parent
LINK = re.compile(r"\[([^\]]+)\]\((\.\./[^)#\s]*)[^)\s]*\)")

project = "Coterie"
release = coterie.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
html_theme = "furo"
html_title = f"Coterie {release}"
html_show_copyright = False
html_copy_source = False
default_role = "code"
myst_heading_anchors = 3
autodoc_member_order = "bysource"
autodoc_mock_imports = ["ray"]  # The manual builds without the extras.
autodoc_typehints = "none"
napoleon_use_ivar = True


def navigation(index: str) -> str:
    """Return a hidden toctree for each section of links on the index page."""
    trees = []
    for section in index.split("\n## ")[1:]:
        caption = section.partition("\n")[0]
        pages = "\n".join(re.findall(r"\]\((\S+)\.md\)", section))
        trees.append(f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n{pages}\n```\n")
    return "".join(trees)


def prepare_page(app: Any, name: str, source: list[str]) -> None:
    """Add the navigation, and offer files outside the manual as downloads."""

    def rewrite(link: re.Match[str]) -> str:
        target = ((DOCS / name).parent / link[2]).resolve()
        if target.is_relative_to(DOCS) or not target.exists():
            return link[0]  # Sphinx reports it if it is broken
        return link[1] if target.is_dir() else f"[{link[1]}](path:{link[2]})"

    source[0] = LINK.sub(rewrite, source[0])
    if name == "index":
        source[0] += navigation(source[0])


def setup(app: Any) -> None:
    app.connect("source-read", prepare_page)
