"""The commands that the dashboard shows can be pasted."""

import shlex
from pathlib import Path

import pytest

from raflora.cli.main import main
from raflora.cli.support.connection import Connection
from raflora.cli.web.commands import CommandFlags
from raflora.cli.web.web import DashboardOptions, settings_for

FLAGS = CommandFlags("--identity eye", "--identity hand")


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("raflora export --best FOLDER", "raflora export --best FOLDER --identity eye"),
        (
            "Run `raflora set a=1`, `raflora rounds`.",
            "Run `raflora set a=1 --identity hand`, `raflora rounds --identity eye`.",
        ),
        ("`raflora set-rank`", "`raflora set-rank --identity hand`"),
        ("raflora audit --all-sites", "raflora audit --all-sites --identity hand"),
    ],
)
def test_a_command_that_calls_the_coordinator_gets_its_flags(text: str, shown: str) -> None:
    assert FLAGS.added_to({"answers": [text, 3, None]}) == {"answers": [shown, 3, None]}
    assert CommandFlags().added_to(text) == text


@pytest.mark.parametrize("text", ["raflora docs data", "`raflora audit STATE_DIR`", "`raflora site add A`", "raflora"])
def test_other_commands_are_left_alone(text: str) -> None:
    assert FLAGS.added_to(text) == text


@pytest.mark.search
def test_an_observers_identity_is_not_offered_for_operating(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["init", "my fed", "--name", "localhost"]) == 0
    assert main(["access", "add", "page", "page", "--role", "observer", "--folder", "my fed"]) == 0
    operator, observer = (
        settings_for(DashboardOptions(), Connection(identity=Path(name))) for name in ("my fed/operator", "page")
    )
    assert shlex.split(operator.operating_flags) == ["--identity", str(tmp_path / "my fed/operator")]
    assert shlex.split(observer.viewing_flags) == ["--identity", str(tmp_path / "page")]
    assert observer.operating_flags == "--identity OPERATOR_IDENTITY"
