"""Errors for a settings file of the wrong role, and for a missing state folder."""

from pathlib import Path

import pytest

from raflora.cli.main import main
from raflora.cli.support.errors import ExitCode
from raflora.cli.support.roles import existing_folder, site_settings_of
from raflora.common.errors import ConfigError

WORKER = 'rank = 2\n[model]\npath = "m"\n[data]\ntrain = "t.csv"\n'
COORDINATOR = '[model]\nbase_model = "m"\n[adapter]\nglobal_rank = 4\n[rounds]\nnum_rounds = 1\n'


@pytest.mark.parametrize(
    ("command", "content", "found"),
    [
        (("worker", "--config"), COORDINATOR, "contains coordinator settings"),
        (("coordinator", "--config"), WORKER, "contains worker settings"),
        (("local",), WORKER, "contains worker settings"),
        (("plan",), WORKER, "contains worker settings"),
        (("worker", "--config"), WORKER.replace("rank", "rnak"), "rnak: there is no such key; did you mean rank?"),
    ],
)
def test_a_file_of_the_other_role_is_named_in_one_sentence(
    command: tuple[str, ...], content: str, found: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "settings.toml"
    path.write_text(content)
    assert main([*command, str(path)]) == ExitCode.USAGE
    (said,) = capsys.readouterr().err.splitlines()
    assert said.startswith(str(path))
    assert found in said


def test_a_missing_state_folder_is_not_treated_as_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site = tmp_path / "site"
    elsewhere = tmp_path / "elsewhere"
    for folder in (site, elsewhere):
        folder.mkdir()
    (site / "worker.toml").write_text(WORKER)
    monkeypatch.chdir(elsewhere)

    def asked() -> Path:
        return existing_folder("state_dir", site_settings_of(site / "worker.toml").state_dir, site / "worker.toml")

    with pytest.raises(ConfigError, match=r"elsewhere/worker-state: there is no such folder; nothing has run here yet"):
        asked()
    (site / "worker-state").mkdir()
    with pytest.raises(ConfigError, match=rf"elsewhere/worker-state: .* run this command in {site}$"):
        asked()
    monkeypatch.chdir(site)
    assert asked() == site / "worker-state"
