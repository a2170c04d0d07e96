"""Real workers train core matrices, one of them with DP-SGD, with an evaluator. The exports load in PEFT."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from coordinators import config_of, observing, serving
from ledger_entries import trainings_in
from peft import PeftModel
from tiny_models import SIDES, VIT_ORDER, save_vit, side_images
from transformers import ViTForImageClassification

from raflora.cli.main import main
from raflora.common.lora.codec import Layout, decode
from raflora.common.lora.core_matrix import core_spec
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.v1 import status_pb2
from raflora.worker.agent.run import work
from raflora.worker.config import CoordinatorAddress, DataConfig, ModelConfig, WorkerConfig
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.trainer.model.adapter import load_model, write_adapter

pytestmark = [pytest.mark.torch, pytest.mark.timeout(300)]

RANK = 6
PIXELS = torch.linspace(-1, 1, 64).reshape(1, 1, 8, 8)


def site(folder: Path, address: str, name: str, **settings: Any) -> WorkerConfig:
    """Return the settings of a worker that uses the ViT in this folder and has its own state folder."""
    (folder / name).mkdir()
    return WorkerConfig(
        name=name,
        threads=1,
        state_dir=folder / name,
        coordinator=CoordinatorAddress(address=address),
        model=ModelConfig(path=str(folder / "vit"), device="cpu", offline=True),
        data=DataConfig(train=str(folder / "train.jsonl"), test=str(folder / "test.jsonl")),
        **settings,
    )


@pytest.mark.nightly
async def test_an_adapter_trained_on_heterogeneous_gpus_loads_in_stock_peft(tmp_path: Path) -> None:
    base = save_vit(tmp_path / "vit")
    for name, seed in (("train", 0), ("test", 1)):
        rows = side_images(40, seed=seed)
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    config = config_of(
        tmp_path / "coordinator",
        model={"base_model": str(base), "task": "image-classification", "labels": SIDES},
        adapter={"target_modules": VIT_ORDER.target_modules, "global_rank": RANK, "lora_alpha": 2.0},
        aggregation={"method": "core"},
        rounds__min_clients=2,
        rounds__evaluate_every=1,
        training={"learning_rate": 0.05, "local_steps": 4, "batch_size": 8},
    )
    async with serving(config) as address, observing(address) as observer:
        private = SitePolicy(privacy=PrivacyPolicy(epsilon=8.0, num_examples="exact"))
        await asyncio.gather(
            work(site(tmp_path, address, "ada", rank=2)),
            work(site(tmp_path, address, "bob", policy=private)),
            work(site(tmp_path, address, "hold-out", evaluator=True)),
        )
        rounds = (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds
        for rank in (RANK, 2):
            command = [
                "export",
                str(tmp_path / f"rank-{rank}"),
                "--coordinator",
                address,
                f"--rank={rank}",
                "--round=0",
            ]
            assert await asyncio.to_thread(main, command) == 0
    assert [sorted(c.client_id for c in summary.contributions) for summary in rounds] == [["ada", "bob"]] * 2
    assert {(e.client_id, e.lora_rank, e.central) for e in rounds[-1].evaluations} == {
        ("ada", RANK, False),
        ("hold-out", RANK, True),
    }
    assert [training.round for training in trainings_in(tmp_path / "bob")] == [1, 2]

    content = FileBlobs(config.state_dir / "blobs").open(rounds[-1].adapter_digest).read_bytes()
    model = load_model(ModelConfig(path=str(base), device="cpu", offline=True), VIT_ORDER)
    cores = decode(content, Layout(core_spec(model.spec, RANK), RANK), "published")
    write_adapter(model, cores, scaling=2.0)
    untouched = ViTForImageClassification.from_pretrained(base)
    with torch.no_grad():
        expected = model.live.eval()(pixel_values=PIXELS).logits
        before = untouched(pixel_values=PIXELS).logits
        whole, part = (
            PeftModel.from_pretrained(ViTForImageClassification.from_pretrained(base), str(tmp_path / f"rank-{rank}"))
            for rank in (RANK, 2)
        )
        torch.testing.assert_close(whole(pixel_values=PIXELS).logits, expected, rtol=1e-4, atol=1e-5)
        assert (expected - before).abs().max() > 1e-3, "something was learned"
        cut = part(pixel_values=PIXELS).logits
    assert (cut - expected).abs().max() < (before - expected).abs().max()
