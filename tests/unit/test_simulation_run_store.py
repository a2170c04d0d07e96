"""A run's folder: locking, when the run counts as finished, and how corruption is handled."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from numpy_site import CONTENTS, NumpyWork, material_on, run_plan

from raflora.common.errors import ConfigError, CorruptStore, StateInUse
from raflora.coordinator.manifest import Manifest
from raflora.simulation.data.contents import CONTENTS_FILE, InputDigests, claim_contents, digest_of_examples
from raflora.simulation.data.population import make_population
from raflora.simulation.engine.driver import Setup
from raflora.simulation.engine.federation import initialize_federation
from raflora.simulation.engine.run import coordinator_config, execute_run
from raflora.simulation.engine.run_store import FINISHED_FILE, SETTINGS_FILE, RunStore
from raflora.simulation.results import FILE_NAMES, GainRow, Results, read_results

PLAN = run_plan()


def played(folder: Path, work: NumpyWork | None = None) -> Results:
    execute_run(PLAN, material_on(work or NumpyWork()), folder)
    return read_results(folder)


def cut_in_half(path: Path) -> None:
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])


def cut_a_line(path: Path) -> None:
    path.write_text("".join(path.read_text().splitlines(keepends=True)[:-1]))


@pytest.mark.parametrize("name", [name for kind, name in FILE_NAMES.items() if kind is not GainRow])
@pytest.mark.parametrize("damage", [Path.unlink, cut_in_half, cut_a_line])
def test_incomplete_rows_are_restored_from_the_journal(
    name: str, damage: Callable[[Path], None], tmp_path: Path
) -> None:
    before = played(tmp_path)
    damage(tmp_path / name)
    work = NumpyWork()
    assert played(tmp_path, work) == before
    assert work.trained == [], "nothing is trained again"


def test_a_damaged_finished_marker_is_ignored(tmp_path: Path) -> None:
    before = played(tmp_path)
    (tmp_path / FINISHED_FILE).write_bytes(b"")
    assert played(tmp_path) == before
    assert (tmp_path / FINISHED_FILE).read_bytes() != b""


def test_two_processes_cannot_execute_one_run(tmp_path: Path) -> None:
    with RunStore(tmp_path, "points", {"one": 1}):
        with pytest.raises(StateInUse, match=f"{tmp_path}: another process is executing this run"):
            RunStore(tmp_path, "points", {"one": 1})
        with pytest.raises(StateInUse):
            RunStore(tmp_path, "points", {"one": 2})
    with RunStore(tmp_path, "points", {"one": 1}):
        pass


def test_a_rejected_folder_is_not_left_locked(tmp_path: Path) -> None:
    with RunStore(tmp_path, "points", {"one": 1}):
        pass
    with pytest.raises(ConfigError, match="one was 1, now it is 2"):
        RunStore(tmp_path, "points", {"one": 2})
    with RunStore(tmp_path, "points", {"one": 1}):
        pass


def lose_the_adapter(folder: Path) -> None:
    for blob in (folder / "blobs").glob("??/*"):
        blob.unlink()


def spoil_the_adapter(folder: Path) -> None:
    for blob in (folder / "blobs").glob("??/*"):
        blob.write_bytes(b"something else")


def spoil_the_journal(folder: Path) -> None:
    (folder / "journal.sqlite").write_bytes(b"no database at all, but long enough to look at" * 100)


@pytest.mark.parametrize("damage", [lose_the_adapter, spoil_the_adapter, spoil_the_journal])
def test_corruption_errors_say_what_to_do(damage: Callable[[Path], None], tmp_path: Path) -> None:
    played(tmp_path)
    (tmp_path / FINISHED_FILE).unlink()
    damage(tmp_path)
    with pytest.raises(CorruptStore, match=f"delete {tmp_path} and run again"):
        played(tmp_path)


def test_a_commit_before_the_first_read_is_found_again(tmp_path: Path) -> None:
    work = NumpyWork()
    population = make_population(work.train_labels, None, PLAN.experiment.clients, validation=0.2, seed=3)
    manifest = Manifest.of(coordinator_config(PLAN, material_on(work), population), work.spec, work.base_model_digest)
    founded = initialize_federation(Setup(manifest, population, work))
    with RunStore(tmp_path, manifest.federation, {}) as store:
        store.commit(founded)
    with RunStore(tmp_path, manifest.federation, {}) as store:
        checkpoint = store.checkpoint(manifest)
    assert checkpoint is not None
    assert checkpoint.state == founded.checkpoint.state


# ------------------------------------------------------------ input digests


@pytest.mark.parametrize("name", ["train_examples", "test_examples", "base_model"])
def test_a_run_on_other_data_under_the_same_settings_is_refused(name: str, tmp_path: Path) -> None:
    played(tmp_path)
    settings = json.loads((tmp_path / SETTINGS_FILE).read_bytes())
    settings["population"][name] = "0dd5" * 16
    (tmp_path / SETTINGS_FILE).write_text(json.dumps(settings))
    with pytest.raises(ConfigError, match=rf"population\.{name} was .*; choose another results folder"):
        played(tmp_path)


@pytest.mark.parametrize(
    ("name", "setting"),
    [("train_examples", "data.train"), ("test_examples", "data.test"), ("base_model", "model.path")],
)
def test_a_results_folder_rejects_different_inputs(name: str, setting: str, tmp_path: Path) -> None:
    file = tmp_path / CONTENTS_FILE
    claim_contents(file, CONTENTS)
    claim_contents(file, CONTENTS)
    other = InputDigests(**{**CONTENTS.__dict__, name: "0dd5" * 16})
    with pytest.raises(
        ConfigError, match=f"{setting}: differs from what earlier runs .* choose another results folder"
    ):
        claim_contents(file, other)
    file.write_text("[7]")
    with pytest.raises(ConfigError, match="not written by raflora"):
        claim_contents(file, CONTENTS)


def test_every_value_of_every_example_counts() -> None:
    examples = [{"text": "a good film", "label": 1}, {"tokens": [1, 2, 3], "label": 0}]
    others = [
        [{"text": "a good filn", "label": 1}, examples[1]],
        [{"text": "a good film", "label": 2}, examples[1]],
        [examples[0], {"tokens": [1, 23], "label": 0}],
        [examples[1], examples[0]],
        examples[:1],
    ]
    digests = {digest_of_examples(each) for each in [examples, *others]}
    assert len(digests) == 1 + len(others)
    assert digest_of_examples(examples) == digest_of_examples([dict(each) for each in examples])
