"""A vision-language federation of unequal sites, one of which has no images, from `raflora init` to an audit."""

import asyncio
import json
import socket
from pathlib import Path

import pytest
from coordinators import plain_unless_chosen, serving
from task_cases import text
from vision_models import save_picture, save_vision_model

from raflora import load
from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.results.origin import read_origin
from raflora.cli.support.roles import settings_of
from raflora.common.tasks import IMAGE_TEXT
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.adapter_files.peft_format import read_peft_folder
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.search, pytest.mark.nightly, pytest.mark.torch]
RANKS = {"a": 2, "b": 8, "texts": 4}


def write_data(site: str, fewest: int) -> Path:
    lines = ["image,question,answer"]
    for number in range(max(fewest, 60 if site == "a" else 16)):
        image = "" if site == "texts" else save_picture(Path(f"data/{site}{number}.png"), number)
        lines.append(f"{image},{text(number)},books")
    file = Path(f"data/{site}.csv")
    file.write_text("\n".join(lines))
    return file


@pytest.mark.parametrize("flags", [(), ("--secure-aggregation",), ("--epsilon", "8")])
async def test_sites_with_and_without_images_train_together(
    flags: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def run(*arguments: str) -> str:
        capsys.readouterr()
        assert await asyncio.to_thread(main, list(arguments)) == 0, capsys.readouterr()
        return capsys.readouterr().out

    monkeypatch.chdir(tmp_path)
    model = str(save_vision_model(tmp_path / "model", "qwen3_vl"))
    with socket.create_server(("", 0)) as probe:
        address = ("--name", "localhost", "--port", str(probe.getsockname()[1]))
    await run("init", "fed", "--model", model, "--task", IMAGE_TEXT, *address, *plain_unless_chosen(flags))
    short = ("rounds.num_rounds=2", "rounds.min_clients=3", "rounds.evaluate_every=2")
    async with serving(settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=short)):
        files = []
        for site, rank in RANKS.items():
            token = (await run("site", "add", site, "--folder", "fed")).strip()
            joining = JoinOptions(
                token, write_data(site, 64 * ("--secure-aggregation" in flags)), model, rank=rank, yes=True
            )
            home = () if site == "a" and not flags else ('home="off"',)
            files.append(await ensure_settings(joining, ("data.image_size=16", "data.holdout=0.5", *home)))
            consent = capsys.readouterr().out
            assert "the options that give the model's processor that image size" in consent
            assert ("there is no image" in consent) == (site == "texts")
        await asyncio.gather(*(work(settings_of(WorkerConfig, file)) for file in files))
        rounds = json.loads(await run("rounds", "--identity", "fed/operator", "--format", "json"))["rounds"]
        await run("export", "adapter", "--model", model, "--identity", "fed/operator")
    assert len(rounds[-1]["contributions"]) == len(RANKS)
    assert read_peft_folder(Path("adapter"))[0].modules["model.visual.merger.linear_fc1"].lora_B.any()
    assert '"max_pixels": 256' in str(read_origin(Path("adapter")).preprocessing)
    assert "processor_options" in (tmp_path / "a/egress.jsonl").read_text()
    assert load("adapter", max_new_tokens=4).predict("data/a0.png").text
    planned = await run("plan", "fed/federation.toml", "--sites", "4x3", "--worker", "a.toml", "--format", "json")
    assert "takes 4 of an example's 2,048 tokens" in planned
    if not flags:
        assert load("a", max_new_tokens=4).predict("data/a0.png").text
        assert ".png]" in next((tmp_path / "a").glob("*.html")).read_text()
        await asyncio.to_thread(main, ["audit", "--config", "a.toml"])
        assert "Verdict: " in capsys.readouterr().out
