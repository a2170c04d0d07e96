"""An opt-out in the last round of a federation with secure reports, with real trainers."""

import asyncio
import json
import socket
from pathlib import Path

import numpy as np
import pytest
from coordinators import Observer, serving
from masking_sites import stored

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.common.settings import TRAINERS_VARIABLE
from raflora.common.transport.connection import Connection, reach
from raflora.coordinator.config import CoordinatorConfig
from raflora.v1 import status_pb2
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress
from raflora.worker.trainer.tasks.features import FeatureClassifier, FeatureConfig

pytestmark = [pytest.mark.search, pytest.mark.nightly, pytest.mark.torch]


async def run(capsys, *arguments):
    capsys.readouterr()
    assert await asyncio.to_thread(main, list(arguments)) == 0
    return capsys.readouterr().out


async def joined(capsys, name, *settings):
    token = (await run(capsys, "site", "add", name, "--folder", "fed")).splitlines()[0]
    features = np.random.default_rng(list(name.encode())).normal(size=(120, 8)).tolist()
    rows = ({"features": own, "label": "ab"[own[0] > 0], "patient_id": f"p{n // 2}"} for n, own in enumerate(features))
    data = Path.cwd() / f"{name}.jsonl"
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    file = await ensure_settings(
        JoinOptions(token, data, "m", rank=8, yes=True), ('home="off"', "data.holdout=0.4", *settings)
    )
    return settings_of(WorkerConfig, file)


def reports_of(name):
    return [entry["report"] for entry in egress.read_entries(Path(name))[0] if entry["kind"] == "evaluation"]


async def test_the_last_round_keeps_its_class_counts_and_their_totals(tmp_path, monkeypatch, capsys):
    """The site's new trainer takes longer to start than its lease lasts."""
    monkeypatch.chdir(tmp_path)
    FeatureClassifier(FeatureConfig(hidden_size=8, num_hidden_layers=0, num_attention_heads=1)).save_pretrained("m")
    with socket.create_server(("", 0)) as probe:
        flags = ["--name", "localhost", "--port", str(probe.getsockname()[1]), "--secure-aggregation"]
    await run(capsys, "init", "fed", "--model", "m", "--task", "feature-classification", "--labels", "a,b", *flags)
    overrides = ("rounds.num_rounds=2", "rounds.min_clients=3", "rounds.lease_ttl_seconds=3", "training.batch_size=8")
    config = settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=overrides)
    listed = tmp_path / "opt-outs.txt"
    listed.write_text("p59\n")
    async with serving(config), reach(Connection(identity=Path("fed/operator"))) as channel:
        sites = [await joined(capsys, name) for name in "bcd"] + [
            await joined(capsys, "a", f'data.opt_out="{listed}"', "data.opt_out_may_match_nobody=true")
        ]
        working = asyncio.gather(*map(work, sites))
        async for answer in Observer(channel).status.WatchStatus(status_pb2.WatchStatusRequest(), timeout=300):
            if answer.status.round == 2:
                break
        monkeypatch.delenv(TRAINERS_VARIABLE, raising=False)  # the next trainer imports everything itself
        listed.write_text("".join(f"p{n}\n" for n in range(50, 60)))
        await working
    first, last = stored(config).history
    assert last.withheld == ""
    tested = [{name: result.num_examples for name, _, result in record.evaluations} for record in (first, last)]
    assert tested[1].keys() == set("abcd")
    assert tested[1]["a"] < tested[0]["a"]
    assert {name for name, _, result in last.evaluations if result.test_version} == {"a"}
    assert stored(config).best.round == last.number
    *_, before, after = reports_of("a")
    assert after["with_earlier_totals"] == ["class_counts"]
    supports = [each["support"] for each in json.loads(last.pooled[0].report_json)["classes"]]
    cells = [cell for report in (before, *(reports_of(name)[-1] for name in "bcd")) for cell in report["confusion"]]
    assert supports == [sum(n for true, _, n in cells if true == index) for index in (0, 1)]
