"""Models that must not see a batch train with a privacy budget, from `raflora init` to the export."""

import asyncio
import json
import socket
from pathlib import Path

import pytest
from coordinators import plain_unless_chosen, serving
from model_families import FAMILIES, save_model
from task_cases import CASES

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.results.origin import read_origin
from raflora.cli.support.roles import settings_of
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.nightly, pytest.mark.torch]


@pytest.mark.parametrize("is_private", [True, False], ids=["private federation", "DP-SGD"])
@pytest.mark.parametrize("family", ["windows", "flattened tokens"])
async def test_every_round_has_the_updates_of_all_sites(
    family: str, is_private: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def run(*arguments: str) -> str:
        capsys.readouterr()
        assert await asyncio.to_thread(main, list(arguments)) == 0, capsys.readouterr()
        return capsys.readouterr().out

    monkeypatch.chdir(tmp_path)
    kind, task, sizes, _ = FAMILIES[family]
    model = str(save_model(tmp_path / "model", kind, task, sizes))
    with socket.create_server(("", 0)) as probe:
        flags = ["--name", "localhost", "--port", str(probe.getsockname()[1]), *["--epsilon", "8"] * is_private]
    await run(
        "init",
        "fed",
        "--model",
        model,
        "--task",
        task,
        "--labels",
        ",".join(CASES[task].labels),
        *plain_unless_chosen(flags),
    )
    config = settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=("rounds.num_rounds=2",))
    async with serving(config):
        files = []
        for name in "abc" if is_private else "ab":
            token = (await run("site", "add", name, "--folder", "fed")).splitlines()[0]
            data = CASES[task].write(tmp_path / "data" / f"{name}.jsonl", range(64))
            settings = ('home="off"', "data.holdout=0.3", *["policy.privacy.epsilon=8"] * (not is_private))
            files.append(await ensure_settings(JoinOptions(token, data, model, rank=8, yes=True), settings))
        await asyncio.gather(*(work(settings_of(WorkerConfig, file)) for file in files))
        rounds = json.loads(await run("rounds", "--identity", "fed/operator", "--format", "json"))["rounds"]
        await run("export", "adapter", "--identity", "fed/operator")
    assert [len(one["contributions"]) for one in rounds] == [len(files)] * 2
    protection = read_origin(Path("adapter")).protection
    assert protection is not None
    assert protection.num_private_sites == len(files)
