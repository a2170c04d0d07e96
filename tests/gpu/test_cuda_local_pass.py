"""A real site on a GPU, from joining to its own model."""

import asyncio
import json
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

from coordinators import serving  # noqa: E402
from gguf_servers import free_port  # noqa: E402
from tiny_models import tiny_llama  # noqa: E402

from raflora.cli.joining.join import JoinOptions, ensure_settings  # noqa: E402
from raflora.cli.main import main  # noqa: E402
from raflora.cli.support.roles import settings_of  # noqa: E402
from raflora.coordinator.config import CoordinatorConfig  # noqa: E402
from raflora.worker.agent.run import work  # noqa: E402
from raflora.worker.config import WorkerConfig  # noqa: E402

pytestmark = [pytest.mark.gpu, pytest.mark.torch, pytest.mark.timeout(900)]
if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

ONE_ROUND = "rounds.min_clients=1", "rounds.quorum=1", "rounds.num_rounds=1", "evaluation.scored_answers=0"


async def losses_of(name, offload):
    init = ["init", f"fed-{name}", "--model=model", "--name=localhost", f"--port={free_port()}", "--global-rank=8"]
    assert await asyncio.to_thread(main, [*init, "--no-secure-aggregation"]) == 0
    assert await asyncio.to_thread(main, ["site", "add", name, f"--folder=fed-{name}", f"--out={name}.token"]) == 0
    overrides = (*ONE_ROUND, "training.replay=false")
    async with serving(settings_of(CoordinatorConfig, Path(f"fed-{name}/federation.toml"), overrides=overrides)):
        joining = JoinOptions(f"{name}.token", Path("train.jsonl"), "model", rank=2, yes=True)
        settings = "data.test=test.jsonl", "compared_prompts=0", "policy.max_new_tokens=2", "model.dtype=float32"
        site = settings_of(WorkerConfig, await ensure_settings(joining, (*settings, f"model.offload={offload}")))
        await work(site)
    assert any(site.state_dir.glob("home-work/*/home-*-rank-8.safetensors"))
    gain = json.loads((site.state_dir / "home/gain.json").read_text())
    return {each["model"]: each["loss"] for each in gain["models"]}


async def test_an_offloading_site_makes_the_ordinary_local_pass_at_the_global_rank(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny_llama(Path("model"), layers=1, longest=256)
    for split, count in (("train", 16), ("test", 9)):
        rows = (json.dumps({"prompt": f"{split} {n}?", "response": "a" * (1 + n % 2)}) for n in range(count))
        await asyncio.to_thread(Path(f"{split}.jsonl").write_text, "\n".join(rows))
    ordinary = await losses_of("a", "none")
    offloaded = await losses_of("b", "blocks")
    gain = ordinary["together"] - ordinary["home"]
    assert gain > 0
    assert offloaded == pytest.approx(ordinary, abs=gain / 4)
