"""MkDocs hooks that let the same Markdown work on a git host and on the site.

Pages link to files outside docs/, such as the examples. The site gets a page for each of those files. The Python API
page is plain Markdown in the repository, and mkdocstrings renders it on the site.
"""

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
_RELATIVE_LINK = re.compile(r"(?<=\]\()(?![a-z]+:)[^)#\s]+")
_PYTHON_API = "reference/python-api.md"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the repository files that pages link to, directly or through other added files."""
    pending = [DOCS / file.src_uri for file in files.documentation_pages()]
    while pending:
        source = pending.pop()
        text = _markdown_of(source)
        if not source.is_relative_to(DOCS):
            uri = _site_path(source)
            level = InclusionLevel.NOT_IN_NAV
            if uri in files.src_uris:
                continue
            files.append(File.generated(config, uri, content=_relink(text, source), inclusion=level))
        if source.suffix == ".md":
            targets = (_target(link, source) for link in _RELATIVE_LINK.findall(text))
            pending += [target for target in targets if not target.is_relative_to(DOCS)]
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point links at the added pages, and hand the Python API page to mkdocstrings."""
    if page.file.generated_by:
        return markdown
    if page.file.src_uri == _PYTHON_API:
        names = re.findall(r"(?m)^## (raflora\.\w+)$", markdown)
        markdown = markdown.partition("\n## ")[0] + "".join(f"\n::: {name}\n" for name in names)
    return _relink(markdown, DOCS / page.file.src_uri)


def _markdown_of(path: Path) -> str:
    text = path.read_text(encoding="utf-8")
    return text if path.suffix == ".md" else f"# {path.relative_to(ROOT)}\n\n````{path.suffix[1:]}\n{text}````\n"


def _target(link: str, source: Path) -> Path:
    target = (source.parent / link).resolve()
    if not target.is_file():
        raise PluginError(f"{source.relative_to(ROOT)}: the link {link} does not lead to a file")
    return target


def _site_path(path: Path) -> str:
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    return f"repository/{path.relative_to(ROOT).as_posix().removesuffix('.md')}.md"


def _relink(text: str, source: Path) -> str:
    if source.suffix != ".md":
        return text
    folder = Path(_site_path(source)).parent
    return _RELATIVE_LINK.sub(lambda link: os.path.relpath(_site_path(_target(link[0], source)), folder), text)
