"""`raflora docs`: the manual's pages, which an installed package brings along."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from rich.markdown import Markdown

from raflora.cli.support.output import stdout_console
from raflora.common.errors import ConfigError

# All that stands at an address which messages name, if what was there is a section of another page now.
_ELSEWHERE = re.compile(r"See \[[^\]]+\]\((?P<page>[a-z-]+)\.md(?:#(?P<anchor>[\w-]+))?\)\s*")
# Pages of 0.1.0, and the one that has what stood there.
_FORMER = {
    "backup": "operations",
    "comparison": "results",
    "doctor": "operations",
    "glossary": "architecture",
    "language-models": "data-and-models",
    "plan": "ranks",
    "probe": "ranks",
    "tracking": "operations",
    "try-it": "start",
}
_PLACES = (Path(__file__).with_name("pages"), Path(__file__).resolve().parent.parent / "docs")


def docs(page: str = "", /, *words: str) -> None:
    """Shows a page of the manual, or the one about a command; without PAGE lists them.

    Any other words find the sections that have them all: one is shown, several are listed. Where output is no terminal
    it stays Markdown.
    """
    folder = pages_folder()
    texts = {path.stem: path.read_text(encoding="utf-8") for path in sorted(folder.glob("*.md"))}
    listed = {name: text for name, text in texts.items() if not _ELSEWHERE.fullmatch(text)}
    console = stdout_console()
    name = Path(page).name.removesuffix(".md")
    name = _FORMER.get(name, name)
    name = name if name in texts or not page else _page_about(name, listed)
    if name and not words:
        text = texts[name]
        if elsewhere := _ELSEWHERE.fullmatch(text):
            text = _section(texts[elsewhere["page"]], elsewhere["anchor"])
    else:
        found = _sections_with((page, *words), listed) if page else list(listed.items())
        if not found:
            wanted = " ".join((page, *words))
            raise ConfigError(f"raflora docs {wanted}: there is no such page or section; pages are {', '.join(listed)}")
        if len(found) > 1:
            for name, text in found:
                line = f"{name:<{max(map(len, listed))}}  {_title_of(text)}"
                console.print(line, markup=False, highlight=False, soft_wrap=True)
            return
        text = found[0][1]
    if console.is_terminal:
        console.print(Markdown(text))
    else:
        print(text, end="")


def _page_about(word: str, texts: Mapping[str, str]) -> str:
    """The page that shows a command most often, or speaks of it, or has a table of settings; empty: there is none."""
    word = re.escape(word)
    for form in (rf"^(?:    )?raflora {word}\b", rf"`raflora {word}\b", rf"^### `\[+{word}\]"):
        times = {name: len(re.findall(form, text, flags=re.MULTILINE)) for name, text in texts.items()}
        most = max(times, key=times.__getitem__)
        if times[most]:
            return most
    return ""


def _title_of(text: str) -> str:
    found = re.match(r"#+ (.+)", text)
    return found[1].replace("`", "") if found else ""


def _sections_with(words: Sequence[str], texts: Mapping[str, str]) -> list[tuple[str, str]]:
    """Page and text of the sections that have all words, or their beginnings; first those with most in the heading."""
    forms = [re.compile(rf"(?<!\w){re.escape(word)}", re.IGNORECASE) for word in words]
    found = []
    for name, text in texts.items():
        lines = text.splitlines(keepends=True)
        begins = [number for number, _, _ in _headings(lines)]
        sections = ("".join(lines[begin:end]) for begin, end in zip(begins, [*begins[1:], len(lines)], strict=True))
        found += [(name, section) for section in sections if all(form.search(section) for form in forms)]
    return sorted(found, key=lambda each: -sum(bool(form.search(_title_of(each[1]))) for form in forms))


def _section(text: str, anchor: str | None) -> str:
    """From the heading that code hosts call so to the next one of its rank; without an anchor everything."""
    lines = text.splitlines(keepends=True)
    headings = _headings(lines)
    begin, rank = next(((number, rank) for number, rank, title in headings if _anchor_of(title) == anchor), (0, 0))
    end = next((number for number, other, _ in headings if number > begin and other <= rank), len(lines))
    return "".join(lines[begin:end])


def _headings(lines: Sequence[str]) -> list[tuple[int, int, str]]:
    """Line, rank and title of each."""
    found, is_code = [], False
    for number, line in enumerate(lines):
        is_code ^= line.startswith("```")
        if not is_code and (heading := re.match(r"(#+) (.+)", line)):
            found.append((number, len(heading[1]), heading[2]))
    return found


def _anchor_of(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")


def pages_folder() -> Path:
    """The folder `docs` of the repository, wherever it is now."""
    return next(place for place in _PLACES if place.is_dir())
