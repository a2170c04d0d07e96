"""`raflora export` gives the same adapter from a real coordinator, from its export_dir and from an earlier export."""

import asyncio
import json
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
from coordinators import CoordinatorProcess, clients_of, config_of, observing, settings_of

import raflora
from raflora.cli.main import main
from raflora.cli.one_machine.federation import Export, run_export
from raflora.cli.results.origin import read_origin
from raflora.cli.run.coordinator import _check_export_dir
from raflora.cli.support.site_model import adapter_in
from raflora.common.errors import ConfigError, RafloraError
from raflora.common.reports.leakage import Verdict
from raflora.common.system.digests import digest_of_file
from raflora.worker.adapter_files.model_record import write_origin
from raflora.worker.adapter_files.peft_format import WEIGHTS_FILE, read_peft_folder
from raflora.worker.agent.identifier_results import record_verdict

pytestmark = pytest.mark.search


@dataclass(frozen=True)
class Federation:
    """A finished federation whose coordinator is still running."""

    address: str
    export_dir: Path


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    folder = tmp_path_factory.mktemp("federation")
    settings = settings_of(
        folder,
        export_dir=str(folder / "export"),
        rounds__evaluate_every=1,
        adapter__scaling="alpha_over_sqrt_rank",
        adapter__lora_alpha=3.0,
    )
    process = CoordinatorProcess(folder, settings)
    try:
        address = process.wait_until_listening()
        asyncio.run(finish(address))
        yield Federation(address, folder / "export")
        process.terminate()
    finally:
        process.close()


async def finish(address: str) -> None:
    async with clients_of(address, {"ada": 2, "bob": 4, "eve": 8}) as clients, observing(address) as observer:
        await asyncio.gather(*(client.work() for client in clients))
        await observer.finished()


def export(folder: Path, *flags: object) -> int:
    return main(["export", str(folder), *map(str, flags)])


def product(folder: Path, rank: int) -> np.ndarray:
    """Return scaling * lora_B @ lora_A for one layer, truncated to `rank`."""
    adapter, scaling = read_peft_folder(folder)
    factors = adapter.modules["encoder.0.query"]
    return scaling * factors.lora_B[:, :rank] @ factors.lora_A[:rank]


@pytest.mark.parametrize("rank", [1, 2, 5, 8])
def test_every_source_gives_the_same_product(rank: int, federation: Federation, tmp_path: Path) -> None:
    assert export(tmp_path / "one", "--coordinator", federation.address, "--rank", rank, "--round=0") == 0
    assert export(tmp_path / "two", "--from", federation.export_dir, "--rank", rank, "--round=0") == 0
    assert export(tmp_path / "three", "--from", tmp_path / "one", "--pad-to", 16) == 0
    expected = product(federation.export_dir / "latest", rank)
    for name in ("one", "two", "three"):
        np.testing.assert_allclose(product(tmp_path / name, 16), expected, rtol=1e-5, atol=1e-6)
    config = json.loads((tmp_path / "one" / "adapter_config.json").read_text())
    assert (config["lora_alpha"], config["use_rslora"]) == (3, rank not in (1,))


def test_the_best_adapter_is_one_of_a_round_that_was_evaluated(federation: Federation, tmp_path: Path) -> None:
    assert export(tmp_path / "best", "--coordinator", federation.address, "--best") == 0
    origin = read_origin(tmp_path / "best")
    assert origin.best is not None
    assert origin.best.round == origin.round == 1  # the second is no better
    assert origin.adapter_digest
    assert origin.measured is not None
    assert origin.measured.round == 1
    assert [group.updates for group in origin.groups] == [1, 1, 1], "later updates are not counted"


@pytest.mark.parametrize(("flags", "expected"), [((), 1), (("--round=0",), 2)])
def test_the_best_round_is_the_default(flags, expected, federation: Federation, tmp_path: Path) -> None:
    assert export(tmp_path / "live", "--coordinator", federation.address, *flags) == 0
    assert export(tmp_path / "stored", "--from", federation.export_dir, *flags) == 0
    assert {read_origin(tmp_path / name).round for name in ("live", "stored")} == {expected}


def test_the_model_card_covers_both_rounds(federation: Federation, tmp_path: Path) -> None:
    assert export(tmp_path / "adapter", "--coordinator", federation.address, "--round=0") == 0
    card = (tmp_path / "adapter" / "README.md").read_text()
    assert "| Round | 2 of 2 |" in card
    assert "## Training clients" in card
    for line in ("| 2 | 1 | 10 | 2 |", "| 4 | 1 | 20 | 2 |", "| 8 | 1 | 30 | 2 |"):
        assert line in card
    origin = read_origin(tmp_path / "adapter")
    assert origin.measured is not None
    assert origin.measured.round == 2
    assert origin.measured.federated["accuracy"] == pytest.approx((10 * 2 + 20 * 4 + 30 * 8) / 60 / 8)
    assert not {"ada", "bob", "eve"} & set(card.split())


def test_the_coordinators_export_dir_records_its_origin(federation: Federation, tmp_path: Path) -> None:
    origin = read_origin(federation.export_dir)
    assert (origin.federation, origin.round, origin.global_rank) == ("digits", 1, 8)
    assert export(tmp_path / "live", "--coordinator", federation.address) == 0
    assert digest_of_file(tmp_path / "live" / WEIGHTS_FILE) == digest_of_file(federation.export_dir / WEIGHTS_FILE)
    assert origin.adapter_digest == read_origin(tmp_path / "live").adapter_digest
    assert export(tmp_path / "adapter", "--from", federation.export_dir) == 0
    assert "Training clients" not in (tmp_path / "adapter" / "README.md").read_text()


def test_a_padded_folder_records_its_unpadded_rank(federation: Federation, tmp_path: Path) -> None:
    assert export(tmp_path / "cut", "--from", federation.export_dir, "--rank", 2, "--pad-to", 16) == 0
    assert export(tmp_path / "again", "--from", tmp_path / "cut") == 0
    assert read_peft_folder(tmp_path / "again")[0].rank == 2
    assert export(tmp_path / "more", "--from", tmp_path / "cut", "--rank", 3) == 3


def test_an_export_can_overwrite_its_source(federation: Federation, tmp_path: Path) -> None:
    assert export(tmp_path / "one", "--from", federation.export_dir) == 0
    assert export(tmp_path / "one", "--from", tmp_path / "one", "--rank", 2, "--overwrite") == 0
    assert read_peft_folder(tmp_path / "one")[0].rank == 2
    assert [path.name for path in tmp_path.iterdir()] == ["one"]


def test_a_rank_beyond_the_global_one_is_refused(federation: Federation, tmp_path: Path) -> None:
    assert export(tmp_path / "adapter", "--from", federation.export_dir, "--rank", 9) == 3
    assert export(tmp_path / "adapter", "--coordinator", federation.address, "--rank", 9) == 3
    assert not (tmp_path / "adapter").exists()


@pytest.mark.parametrize("source", ["export", "export/best"])
def test_the_latest_rounds_failed_audit_keeps_the_best_round_back(source, federation, tmp_path, capsys) -> None:
    latest = shutil.copytree(federation.export_dir, tmp_path / "export")
    (tmp_path / "a").mkdir()
    (tmp_path / "a/lock").touch()
    record_verdict(tmp_path / "a", digest_of_file(latest / "latest" / WEIGHTS_FILE), Verdict.LEAKS)
    assert export(tmp_path / "out", "--from", tmp_path / source) == 1
    assert "--accept untested" in capsys.readouterr().err
    record_verdict(tmp_path / "a", digest_of_file(latest / "best" / WEIGHTS_FILE), Verdict.PASSED)
    assert export(tmp_path / "out", "--from", tmp_path / source) == 0


def test_a_stored_export_dir_gives_its_best_round_unless_that_is_from_before_a_withdrawal(federation, tmp_path, capsys):
    latest = shutil.copytree(federation.export_dir / "latest", tmp_path / "export")
    shutil.copytree(federation.export_dir / "best", latest / "best")
    assert adapter_in(latest) == latest / "best"
    origin = read_origin(latest)
    first, *others = origin.privacy.sites
    sites = (replace(first, has_withdrawn=True, updates=0), *others)  # as after a retraining without it
    write_origin(latest, replace(origin, privacy=replace(origin.privacy, sites=sites)))
    assert export(tmp_path / "out", "--from", latest / "best") == 1
    assert "--accept withdrawn" in capsys.readouterr().err
    assert export(tmp_path / "out", "--from", latest) == 0


def test_a_merge_passes_the_gate_and_keeps_the_findings(federation, tmp_path, capsys) -> None:
    held = shutil.copytree(federation.export_dir / "best", tmp_path / "held")
    write_origin(held, replace(read_origin(held), accepted_risks=("leakage",)))
    with pytest.raises(RafloraError, match=r"kept back: .* accept=\['leakage'\]"):
        raflora.merge({federation.export_dir: 1, held: 1})
    merged = raflora.merge({federation.export_dir: 1, held: 1}, accept=["leakage"])
    raflora.merge({merged: 1}).at_rank(2).save(tmp_path / "merged")
    assert export(tmp_path / "out", "--from", tmp_path / "merged") == 1
    assert "--accept leakage" in capsys.readouterr().err
    assert export(tmp_path / "out", "--from", tmp_path / "merged", "--accept=leakage") == 0
    with pytest.raises(ConfigError, match="overwrite=True"):
        merged.save(tmp_path / "merged")
    raflora.merge({federation.export_dir: 1}).save(tmp_path / "merged", overwrite=True)
    assert export(tmp_path / "clean", "--from", tmp_path / "merged") == 0


@pytest.mark.parametrize("foreign", ["a new federation of the same name", "raflora.json", "best/raflora.json"])
def test_a_coordinator_replaces_only_its_own_exports(foreign, federation, tmp_path) -> None:
    folder = shutil.copytree(federation.export_dir, tmp_path / "export")
    config = config_of(federation.export_dir.parent, export_dir=str(folder))
    _check_export_dir(config)
    if foreign.endswith(".json"):
        (folder / foreign).unlink()
    else:
        config = config.model_copy(update={"state_dir": tmp_path})
    with pytest.raises(ConfigError, match="another origin"):
        _check_export_dir(config)


@pytest.mark.parametrize(("takes_latest", "expected"), [(False, 1), (True, 2)])
async def test_a_local_run_exports_the_best_round(takes_latest, expected, federation, tmp_path) -> None:
    await run_export(Export(tmp_path / "out", takes_latest=takes_latest), federation.address, tmp_path / "log")
    assert read_origin(tmp_path / "out").round == expected
