"""Prometheus metrics, scraped from a running coordinator and a running worker."""

import asyncio
import json
import re
import shutil
import socket
import subprocess
from collections.abc import Iterable
from pathlib import Path
from urllib.request import urlopen

import pytest
from coordinators import CoordinatorProcess, clients_of, settings_of
from structlog.testing import capture_logs
from worker_site import TRAINER, scripted_site, train

from raflora.cli.main import main
from raflora.common.telemetry.metrics import MetricsConfig
from raflora.worker.agent.run import work

pytestmark = pytest.mark.search

BOARD = Path(__file__).resolve().parents[2] / "examples" / "grafana" / "board.json"
PROMTOOL = shutil.which("promtool")


def scraped(url: str) -> dict[str, float]:
    """Every sample by its name and labels."""
    with urlopen(url, timeout=60) as answer:  # noqa: S310 - our own
        text = answer.read().decode()
    if PROMTOOL:  # Debian: prometheus
        checked = subprocess.run(
            [PROMTOOL, "check", "metrics"], input=text, capture_output=True, text=True, check=False
        )
        complaints = [line for line in checked.stderr.splitlines() if line.startswith("raflora")]
        assert (checked.returncode, complaints) == (0, [])
    lines = [line.rpartition(" ") for line in text.splitlines() if not line.startswith("#")]
    return {name: float(value) for name, _, value in lines}


def asked_by_the_board() -> dict[str, set[str]]:
    """Map each query of the Grafana dashboard in examples/ to the raflora metrics that it uses."""
    panels = json.loads(BOARD.read_text())["panels"]
    asked = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    return {expression: set(re.findall(r"raflora_\w+", expression)) for expression in asked}


def names_in(samples: Iterable[str]) -> set[str]:
    return {sample.partition("{")[0] for sample in samples}


async def test_a_coordinator_exposes_metrics_without_client_names(tmp_path: Path) -> None:
    settings = settings_of(tmp_path, metrics__listen="127.0.0.1:0", rounds__min_clients=2, rounds__evaluate_every=1)
    coordinator = CoordinatorProcess(tmp_path, settings)
    try:
        address = coordinator.wait_until_listening()
        url = next(json.loads(line)["url"] for line in coordinator.output if '"event": "metrics"' in line)
        before = await asyncio.to_thread(scraped, url)
        assert before['raflora_phase{phase="waiting_for_spec"}'] == 1
        assert before["raflora_published_rounds_total"] == 0
        async with clients_of(address, {"ada": 2, "bob": 4}) as clients:
            for _ in range(2):  # a round, and its evaluation
                for client in clients:
                    await client.do(await client.fetch_task())
            found = await asyncio.to_thread(scraped, url)
    finally:
        coordinator.close()
    assert found["raflora_published_rounds_total"] == 1
    assert found["raflora_round"] == 2
    assert found['raflora_clients{state="active"}'] == 2
    assert found['raflora_round_clients{state="waiting"}'] == 2
    assert found["raflora_adapter_received_bytes_total"] > 0
    assert found["raflora_last_round_updates"] == 2
    assert 0 < found['raflora_energy_ratio{ranks="1-2"}'] < 1
    assert found['raflora_evaluation{measure="accuracy",source="federated"}'] == pytest.approx(
        (10 * 2 + 20 * 4) / 30 / 8
    )
    ours = set().union(*asked_by_the_board().values())
    # No request was rejected, so the counter by reason has no samples.
    assert {name for name in ours if "_worker_" not in name} <= names_in(found) | {"raflora_refusals_total"}
    assert found["process_resident_memory_bytes"] > 1e6
    assert not [name for name in found if '"ada"' in name or '"bob"' in name]


async def test_a_worker_exposes_its_progress(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as site:
        site.script.tasks = [train(1)]
        site.mishaps("hang")  # after the first of a hundred steps
        site.state_dir.mkdir()
        config = site.config(metrics=MetricsConfig(listen="127.0.0.1:0"))
        with capture_logs() as logged:
            working = asyncio.create_task(work(config, TRAINER, site.time.clock))
            await site.coordinator.training.wait()
            url = next(line["url"] for line in logged if line["event"] == "metrics")
            found = await asyncio.to_thread(scraped, url)
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)
    assert (found["raflora_worker_round"], found["raflora_worker_rank"]) == (1, 4)
    assert (found["raflora_worker_step"], found["raflora_worker_steps"]) == (1, 100)
    ours = set().union(*asked_by_the_board().values())
    assert {name for name in ours if "_worker_" in name} <= names_in(found)
    assert (found["raflora_worker_busy"], found["raflora_worker_train_loss"]) == (1, 0.5)


def test_stat_panels_use_instant_queries() -> None:
    # Over a span of time Prometheus gives every phase that there was, and the panel would show them all.
    panels = [panel for panel in json.loads(BOARD.read_text())["panels"] if panel["type"] == "stat"]
    assert panels
    assert all(target["instant"] and not target["range"] for panel in panels for target in panel["targets"])


@pytest.mark.skipif(PROMTOOL is None, reason="needs promtool (Debian: prometheus)")
def test_prometheus_accepts_the_dashboard_queries(tmp_path: Path) -> None:
    asked = [expression.replace("$coordinator", ".*") for expression in asked_by_the_board()]
    rules = [{"record": f"asked:{place}", "expr": expression} for place, expression in enumerate(asked)]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "board", "rules": rules}]}))  # YAML, too
    command = [str(PROMTOOL), "check", "rules", str(tmp_path / "rules.yml")]
    checked = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (checked.returncode, f"{len(rules)} rules found" in checked.stdout) == (0, True), checked.stderr


def test_a_metrics_address_in_use_fails_the_startup(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        listen = f"127.0.0.1:{taken.getsockname()[1]}"
        coordinator = CoordinatorProcess(tmp_path, settings_of(tmp_path, metrics__listen=listen))
        try:
            assert coordinator.wait() == 2
            assert f"metrics.listen: {listen} cannot be bound" in "".join(coordinator.output)
        finally:
            coordinator.close()
    assert main(["config", "coordinator", "--all"]) == 0
    assert "[metrics]" in capsys.readouterr().out
