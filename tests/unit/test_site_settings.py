"""A state folder finds its settings of today, whatever their file is called and wherever it is."""

import shutil
from pathlib import Path

import pytest

from raflora.cli.support.roles import settings_of
from raflora.cli.support.site_settings import record_settings, settings_for
from raflora.worker.agent.personalization.data_digest import changed_settings, discard_stale_runs
from raflora.worker.config import DataConfig, WorkerConfig

STATE = Path("site/run/a")


@pytest.fixture(autouse=True)
def _site(tmp_path, monkeypatch):
    for name in ("site/etc", STATE):
        (tmp_path / name).mkdir(parents=True)
    for name in ("first", "second", "third"):
        (tmp_path / f"site/run/{name}.csv").touch()
    monkeypatch.chdir(tmp_path)


def write(file, train, state_dir="a"):
    Path(file).write_text(f'state_dir = "{state_dir}"\n[model]\npath = "org/base"\n[data]\ntrain = "{train}.csv"\n')


def start(monkeypatch, file, *overrides):
    """Start a worker in site/run."""
    with monkeypatch.context() as inside:
        inside.chdir("site/run")
        file = file and Path(file)
        record_settings(settings_of(WorkerConfig, file, overrides=overrides), file, overrides)


def train_of(state_dir=STATE):
    return Path(settings_for(state_dir).config.data.train).relative_to(Path.cwd()).as_posix()


def test_the_file_that_the_worker_used_wins_over_the_one_that_joining_left(monkeypatch):
    write("site/run/a.toml", "first")
    write("site/etc/worker.toml", "first")
    start(monkeypatch, "../etc/worker.toml")
    write("site/etc/worker.toml", "second")
    assert train_of() == "site/run/second.csv"
    shutil.copytree("site", "copy")
    write("copy/etc/worker.toml", "third")
    assert train_of(Path("copy/run/a")) == "copy/run/third.csv"


@pytest.mark.parametrize("by_environment", [False, True])
def test_an_override_holds_until_the_files_own_value_changes(monkeypatch, by_environment):
    write("site/etc/worker.toml", "first")
    with monkeypatch.context() as started:
        if by_environment:
            started.setenv("RAFLORA__DATA__TRAIN", "second.csv")
        start(monkeypatch, "../etc/worker.toml", *["data.train=second.csv"] * (not by_environment))
    assert train_of() == "site/run/second.csv"
    write("site/etc/worker.toml", "third")
    assert train_of() == "site/run/third.csv"


def test_without_its_file_a_folder_has_the_settings_that_were_last_used(monkeypatch):
    write("site/etc/worker.toml", "second")
    write("site/run/a.toml", "first")  # which the worker does not use
    start(monkeypatch, "../etc/worker.toml")
    write("site/etc/worker.toml", "third", state_dir="another")
    assert (train_of(), settings_for(STATE).file) == ("site/run/second.csv", None)
    start(monkeypatch, None, "state_dir=a", "model.path=org/base", "data.train=third.csv")
    assert train_of() == "site/run/third.csv"


def test_a_renamed_file_is_found_beside_the_folder(monkeypatch):
    write("site/run/a.toml", "first")
    start(monkeypatch, "a.toml")
    Path("site/run/a.toml").unlink()
    write("site/run/worker.toml", "second")
    assert train_of() == "site/run/second.csv"


def test_a_folder_without_a_record_takes_the_only_file_beside_it_that_names_it():
    write("site/run/other.toml", "first", state_dir="b")
    Path("site/run/broken.toml").write_text("[")
    assert settings_for(STATE) is None
    write("site/run/worker.toml", "second")
    assert train_of() == "site/run/second.csv"
    write("site/run/old.toml", "first")
    assert settings_for(STATE) is None


@pytest.mark.parametrize(
    ("key", "value", "counts"),
    [
        ("ignore_columns", ("system",), True),
        ("group_column", "patient", True),
        ("group_by", "path", True),
        ("holdout", 0.05, True),
        ("holdout", 0.5, False),
        ("batch_by_length", True, False),
    ],
)
def test_a_setting_that_changes_what_is_trained_is_named_and_discards_unfinished_work(key, value, counts):
    earlier = DataConfig(train="site/run/first.csv")
    later = earlier.model_copy(update={key: value})
    assert changed_settings(earlier, later) == [f"data.{key}"] * counts
    discard_stale_runs(STATE, "digest", earlier)
    (STATE / "run").mkdir()
    discard_stale_runs(STATE, "digest", later)
    assert (STATE / "run").exists() is not counts


def test_relative_paths_start_where_the_worker_ran_although_its_state_folder_is_absolute(monkeypatch):
    write("site/etc/worker.toml", "first", state_dir=STATE.absolute())
    start(monkeypatch, "../etc/worker.toml")
    assert train_of() == "site/run/first.csv"


def test_a_copied_folder_uses_its_own_file(monkeypatch):
    write("site/run/a.toml", "first")
    start(monkeypatch, "a.toml")
    shutil.copytree(STATE, "site/run/b")
    write("site/run/b.toml", "second", state_dir="b")
    assert train_of(Path("site/run/b")) == "site/run/second.csv"
