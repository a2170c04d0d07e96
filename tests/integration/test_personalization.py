"""A site's personalized adapter, trained by a real trainer after the federation finishes, and its reported gain."""

import json
import math
import shutil
from pathlib import Path
from typing import Any

import pytest
from coordinators import config_of, observing, serving
from peft import PeftModel
from structlog.testing import capture_logs
from tiny_models import SIDES, save_vit, side_images
from transformers import ViTForImageClassification

from raflora.cli.run.personalize import personalize
from raflora.coordinator.config import CoordinatorConfig
from raflora.v1 import status_pb2
from raflora.worker.agent.personalization import history
from raflora.worker.agent.personalization.on_demand import request_personalization
from raflora.worker.agent.run import work
from raflora.worker.config import CoordinatorAddress, DataConfig, ModelConfig, WorkerConfig
from raflora.worker.policy_config import SitePolicy
from raflora.worker.site_state.egress import read_entries

pytestmark = pytest.mark.search


async def worked(config: WorkerConfig) -> list[str]:
    """Run a worker to the end, and return its log events."""
    config.state_dir.mkdir(parents=True, exist_ok=True)
    with capture_logs() as lines:
        await work(config)
    return [line["event"] for line in lines]


def federation_of(folder: Path, **changes: Any) -> CoordinatorConfig:
    """Configure a federation in which one site trains on the `side_images` classification task."""
    settings: dict[str, Any] = {
        "model__task": "image-classification",
        "model__labels": list(SIDES),
        "adapter__target_modules": ["all-linear"],
        "adapter__modules_to_save": ["classifier"],
        "adapter__global_rank": 8,
        "rounds__min_clients": 1,
        "training__local_steps": 20,
        "training__learning_rate": 1e-2,
    }
    return config_of(folder, **(settings | changes))


def site_in(folder: Path, address: str, data: DataConfig, **changes: Any) -> WorkerConfig:
    return WorkerConfig(
        name="ada",
        rank=2,
        threads=1,
        state_dir=folder / "state",
        coordinator=CoordinatorAddress(address=address),
        model=ModelConfig(path=str(folder), device="cpu", offline=True),
        data=data,
        **changes,
    )


@pytest.mark.nightly
@pytest.mark.torch
async def test_personalization_can_be_requested_later_and_for_different_test_records(tmp_path: Path) -> None:
    site = save_vit(tmp_path / "site")
    for name, count, seed in (("train", 60, 0), ("more", 40, 2)):
        (site / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in side_images(count, seed)))
    own = DataConfig(train=str(site / "train.jsonl"), holdout=0.4)
    async with serving(federation_of(tmp_path / "c", rounds__num_rounds=1)) as address:
        config = site_in(site, address, own, home="off")
        await worked(config)
    first = await request_personalization(config.state_dir, data=own)
    others = await request_personalization(
        config.state_dir, data=own.model_copy(update={"test": str(site / "more.jsonl")})
    )
    assert (first.num_records, others.num_records) == (24, 40)
    assert await request_personalization(config.state_dir, data=own) == first


@pytest.mark.torch
@pytest.mark.parametrize("method", ["raflora", "core"])
async def test_a_site_gets_a_stock_peft_folder_and_an_accurate_gain_report(
    tmp_path: Path, method: str, capsys: pytest.CaptureFixture[str]
) -> None:
    site = save_vit(tmp_path / "site")
    for name, count, seed in (("train", 40, 0), ("test", 30, 1)):
        (site / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in side_images(count, seed)))
    download = "whole" if method == "raflora" else "slice"
    federation = federation_of(tmp_path / "c", adapter__download=download, aggregation__method=method)
    async with serving(federation) as address:
        data = DataConfig(train=str(site / "train.jsonl"), test=str(site / "test.jsonl"))
        config = site_in(site, address, data, policy=SitePolicy(may_send_gain=True))
        said = await worked(config)
        again = await worked(config)
        async with observing(address) as observer:
            status = await observer.see()
            (told,) = (await observer.status.ListClients(status_pb2.ListClientsRequest())).clients

    home = config.state_dir / "home"
    gain = json.loads((home / "gain.json").read_text())
    assert gain["sentence"].startswith("On your 30 test records: local-only ")
    assert gain["sentence"] in said
    assert gain["sentence"] in again  # a restarted worker logs the result again, without training
    assert [each.name for each in config.state_dir.glob("adapter*")] == ["adapter"]
    model = PeftModel.from_pretrained(ViTForImageClassification.from_pretrained(site), home).eval()
    assert model.peft_config["default"].r == 8  # the ranks above the site's own are in it
    assert (told.gain.alone, told.gain.home, told.gain.kept) == (gain["alone"], gain["home"], gain["kept"])
    assert status.gains.sites == 1
    assert read_entries(config.state_dir)[0][-1]["metrics"]["alone"] == gain["alone"]
    assert read_entries(config.state_dir)[0][-1]["report"] == {"kept": gain["kept"]}
    assert right_share(model, side_images(30, 1)) == gain[gain["kept"]] > 0.8

    (home / "gain.json").unlink()
    shutil.rmtree(next((config.state_dir / history.WORK).glob("*/home")).parent)
    by_itself = await request_personalization(config.state_dir)  # as `raflora personalize` does, without a coordinator
    assert (by_itself.alone, by_itself.home) == (gain["alone"], gain["home"])

    await check_other_test_splits(config, capsys)


@pytest.mark.torch
async def test_a_site_keeps_its_class_prior_as_a_stock_peft_folder_if_that_scores_highest(tmp_path: Path) -> None:
    site = save_vit(tmp_path / "site")
    train = [row for number, row in enumerate(side_images(40, 0)) if row["label"] == SIDES[1] or number < 2]
    test = [row for number, row in enumerate(side_images(60, 1)) if row["label"] == SIDES[1] or number < 8]
    for name, rows in (("train", train), ("test", test)):
        (site / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    # At this learning rate nothing is learned, so only the class prior can improve on the initial adapter.
    federation = federation_of(
        tmp_path / "c", rounds__num_rounds=1, training__local_steps=1, training__learning_rate=1e-9
    )
    async with serving(federation) as address:
        data = DataConfig(train=str(site / "train.jsonl"), test=str(site / "test.jsonl"))
        config = site_in(site, address, data, policy=SitePolicy(may_send_gain=True))
        said = await worked(config)
        async with observing(address) as observer:
            (told,) = (await observer.status.ListClients(status_pb2.ListClientsRequest())).clients

    home = config.state_dir / "home"
    assert said[-1] == f"to use this site's personalized adapter, run `raflora predict {home.parent} FILE`"
    gain = await request_personalization(config.state_dir)
    assert (gain.kept, gain.personalization, told.gain.kept) == ("home", "class-prior", "home")
    assert "output bias shifted" in (home / "README.md").read_text()
    model = PeftModel.from_pretrained(ViTForImageClassification.from_pretrained(site), home).eval()
    assert right_share(model, test) == gain.home == 30 / 34
    bias = model.classifier.modules_to_save["default"].bias.tolist()
    assert bias == pytest.approx([math.log(2 * 1.1 / 21.2), math.log(2 * 20.1 / 21.2)], abs=1e-4)


@pytest.mark.torch
async def test_a_site_that_lacks_a_class_keeps_the_global_adapter_and_gets_the_others_by_name(tmp_path: Path) -> None:
    site = save_vit(tmp_path / "site")
    train = [row for row in side_images(40, 0) if row["label"] == SIDES[1]]
    test = [row for number, row in enumerate(side_images(60, 1)) if row["label"] == SIDES[1] or number < 8]
    for name, rows in (("train", train), ("test", test)):
        (site / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    federation = federation_of(
        tmp_path / "c", rounds__num_rounds=1, training__local_steps=1, training__learning_rate=1e-9
    )
    async with serving(federation) as address:
        config = site_in(site, address, DataConfig(train=str(site / "train.jsonl"), test=str(site / "test.jsonl")))
        await worked(config)

    def weights(name: str) -> bytes:
        return (config.state_dir / name / "adapter_model.safetensors").read_bytes()

    assert not times_in(config.state_dir / history.WORK), "nobody has asked for the comparison"
    assert weights("home") == weights("adapter")
    gain = await request_personalization(config.state_dir)
    assert (gain.kept, gain.home > gain.together) == ("together", True)
    assert f"too few records of 1 of 2 classes ({SIDES[0]})" in gain.sentence
    assert weights("home") == weights("adapter")
    assert len({weights(name) for name in ("home", "personalized", "local-only")}) == 3


@pytest.mark.nightly
@pytest.mark.torch
@pytest.mark.parametrize("method", ["raflora", "core"])
async def test_a_classifier_site_that_joins_after_the_last_round_can_personalize(tmp_path: Path, method: str) -> None:
    site = save_vit(tmp_path / "site")
    (site / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in side_images(60, 0)))
    own = DataConfig(train=str(site / "train.jsonl"), holdout=0.4)
    async with serving(federation_of(tmp_path / "c", aggregation__method=method)) as address:
        first = site_in(site, address, own, home="off")
        await worked(first)
        await worked(first.model_copy(update={"name": "late", "state_dir": tmp_path / "late"}))
    gain = await request_personalization(tmp_path / "late")
    assert gain.num_records == 24
    assert gain.home > 0.8


async def check_other_test_splits(config: WorkerConfig, capsys: pytest.CaptureFixture[str]) -> None:
    """Check that a different test split gives a new result from the same adapters."""
    site = Path(config.model.path)
    (site / "more.jsonl").write_text("".join(json.dumps(row) + "\n" for row in side_images(60, 2)))
    made = times_in(config.state_dir / history.WORK)
    settings = site / "worker.toml"
    settings.write_text(
        f'state_dir = "{config.state_dir}"\n[coordinator]\naddress = "{config.coordinator.address}"\n'
        f'[model]\npath = "{site}"\n'
        f'[data]\ntrain = "{config.data.train}"\ntest = "{config.data.test}"\n'
    )
    model = {path.name: path.read_bytes() for path in (config.state_dir / "home").iterdir()}
    capsys.readouterr()
    for records in ("test", "more"):
        await personalize(config=settings, set_=(f"data.test={site / records}.jsonl",), format="json")
        told = json.loads(capsys.readouterr().out)
        assert told["sentence"].startswith(f"On your {'30' if records == 'test' else '60'} test records: local-only ")
    kept = PeftModel.from_pretrained(ViTForImageClassification.from_pretrained(site), told["folder"]).eval()
    assert told[told["kept"]] == right_share(kept, side_images(60, 2))
    assert times_in(config.state_dir / history.WORK) == made
    assert {path.name: path.read_bytes() for path in (config.state_dir / "home").iterdir()} == model
    stored = json.loads(model["gain.json"])
    # Training records are not a valid test split, so the stored result is returned with a note.
    held_out = await request_personalization(config.state_dir, data=config.data.model_copy(update={"test": None}))
    assert held_out.sentence.startswith(f"{stored['sentence']} Your settings now hold out different records")


def times_in(folder: Path) -> dict[Path, int]:
    """When each adapter was written."""
    return {path: path.stat().st_mtime_ns for path in folder.rglob("*-*.safetensors")}


def right_share(model: PeftModel, rows: list) -> float:  # type: ignore[type-arg]
    import torch  # noqa: PLC0415

    pixels = torch.tensor([row["image"] for row in rows], dtype=torch.float32)[:, None]
    with torch.no_grad():
        found = model(pixel_values=(pixels / 255 - 0.5) / 0.5).logits.argmax(-1)
    right = [SIDES[number] == row["label"] for number, row in zip(found.tolist(), rows, strict=True)]
    return sum(right) / len(rows)
