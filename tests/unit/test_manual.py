"""`raflora docs` shows the manual's pages, and finds them by command, standard term or old page name."""

import re
from pathlib import Path

import pytest

from raflora.cli.main import main
from raflora.cli.manual import ALIASES, PARTS

ROOT = Path(__file__).resolve().parents[2]
PATHS = [path for part in PARTS for path in sorted((ROOT / "docs" / part).glob("*.md"))]
PAGES = {path.stem: path.read_text(encoding="utf-8") for path in PATHS}
SOURCES = [
    path.read_text(encoding="utf-8")
    for folder in ("cli", "coordinator", "worker", "common", "simulation", "raflora", "examples", "benchmarks", "proto")
    for path in (ROOT / folder).rglob("*")
    if path.suffix in {".py", ".toml", ".proto", ".js", ".json", ".yml", ".sh"}
]
# The page names that releases 0.1.0 to 0.3.0 accepted.
RELEASED = """
    architecture backup best-adapter comparison configuration data-and-models doctor evaluation experiments export
    fault-matrix fitting-the-gpu glossary joining language-models limits load masked-sums method methods operations
    performance plan privacy probe protocol python ranks reliability results scaling security several-federations
    several-gpus site-policy start tracking try-it web"""


@pytest.fixture
def docs(capsys):
    def run(*words):
        assert main(["docs", *words]) == 0
        return capsys.readouterr().out

    return run


def test_a_page_is_shown_unchanged(docs):
    assert docs("operations") == PAGES["operations"]


def test_every_page_is_listed_under_a_unique_name_and_linked_from_the_index(docs):
    assert re.findall(r"(?m)^  (\S+)", docs()) == [path.stem for path in PATHS] == list(PAGES)
    index = (ROOT / "docs/index.md").read_text(encoding="utf-8")
    assert [path.name for path in PATHS if f"({path.parent.name}/{path.name})" not in index] == []


@pytest.mark.parametrize(
    ("word", "page"),
    [("home", "personalization"), ("init", "run-a-federation"), ("set-rank", "ranks"), ("turns", "configuration")],
)
def test_a_command_or_a_settings_table_leads_to_its_page(docs, word, page):
    assert docs(word) == PAGES[page]


@pytest.mark.parametrize(
    "term",
    [
        "federated learning",
        "personalization",
        "non-IID",
        "heterogeneous",
        "QLoRA",
        "failover",
        "validation split",
        "secure aggregation",
        "differential privacy",
        "DP-SGD",
        "gradient accumulation",
        "early stopping",
        "FSDP",
        "NER",
        "checkpoint",
    ],
)
def test_a_standard_term_leads_to_a_section_with_the_term_in_its_heading(docs, term):
    heading = docs(*term.split()).partition("\n")[0]
    assert heading.startswith("#")
    assert term.lower() in heading.lower()
    assert docs(term).startswith(heading), "also as one quoted argument"


def test_every_alias_leads_to_the_heading_that_it_names(docs):
    assert not ALIASES.keys() & PAGES.keys()
    for alias, target in ALIASES.items():
        page, _, anchor = target.partition("#")
        shown = docs(alias)
        if anchor:
            assert shown in PAGES[page]
            assert re.findall(r"\w+", shown.partition("\n")[0].lower()) == anchor.split("-"), alias
        else:
            assert shown == PAGES[page]


@pytest.mark.parametrize("name", RELEASED.split())
def test_a_page_name_of_an_earlier_release_shows_a_page_or_section(docs, name):
    assert docs(name).startswith("#")
    assert docs(f"docs/{name}.md") == docs(name)


def test_other_words_find_the_sections_that_contain_them(docs):
    first, *others = docs("standby", "coordinator").splitlines()
    assert first.split(maxsplit=1) == ["failover", "Set up a standby coordinator"], "a matching heading comes first"
    assert others
    assert docs("RAY_worker_niceness").startswith("## Ray telemetry"), "a single match is shown"


def test_words_after_a_page_name_are_searched_in_that_page(docs):
    assert docs("aggregation", "scaffold").startswith("## Drift correction")


def test_a_subcommand_leads_to_its_reference(docs):
    assert docs("site", "add").startswith("### raflora site add\n")


def test_words_without_a_match_are_an_error(capsys):
    assert main(["docs", "zeppelin"]) == 2
    assert "no page or section matches; `raflora docs` lists the pages" in capsys.readouterr().err


def test_every_page_that_the_source_names_exists():
    names = {name for text in SOURCES for name in re.findall(r"raflora docs ([a-z-]+)[`)]", text)}
    paths = {path for text in SOURCES for path in re.findall(r"(?<![\w/])docs/[\w/-]+\.md", text)}
    assert "data-and-models" in names
    assert "docs/reference/protocol.md" in paths
    assert sorted(names - PAGES.keys() - ALIASES.keys()) == []
    assert sorted(path for path in paths if not (ROOT / path).is_file()) == []
