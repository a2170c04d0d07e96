"""Settings files whose folder has moved, or is not the working directory."""

import pytest

from raflora.common.settings_paths import LOCATION_FILE, located_in_file


def test_the_absolute_paths_of_init_follow_their_folder(tmp_path):
    def written_in(folder):
        identity = {"folder": str(folder / "authority")}
        return {"state_dir": str(folder / "state"), "export_dir": "/srv/out", "server": {"identity": identity}}

    (tmp_path / "new/authority").mkdir(parents=True)
    file = tmp_path / "new/federation.toml"
    assert located_in_file(written_in(tmp_path / "old"), file) == written_in(tmp_path / "new")
    (tmp_path / "old/authority").mkdir(parents=True)
    assert located_in_file(written_in(tmp_path / "old"), file) == written_in(tmp_path / "old")
    (tmp_path / "new" / LOCATION_FILE).write_bytes(bytes(tmp_path / "old"))  # with it, a copy is recognized too
    assert located_in_file(written_in(tmp_path / "old"), file) == written_in(tmp_path / "new")


@pytest.mark.parametrize("here", ["a", "notes"])
def test_a_workers_paths_start_at_its_file_unless_the_working_directory_has_state_or_data(here, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    site = tmp_path / "site"
    for name in ("a", "notes"):
        (site / name).mkdir(parents=True)
    content = {"state_dir": "a", "model": {"path": "org/name"}, "data": {"train": "notes"}}
    located = {**content, "state_dir": str(site / "a"), "data": {"train": str(site / "notes")}}
    assert located_in_file(content, site / "a.toml") == located
    (tmp_path / here).mkdir()
    assert located_in_file(content, site / "a.toml") == content
