"""Evaluations under secure aggregation, with five real workers: what the lead gets, and what the coordinator lacks."""

import asyncio
import json
from collections import Counter
from functools import partial
from math import isnan
from pathlib import Path
from threading import Event

import numpy as np
import pytest
from coordinators import serving
from masking_sites import RANKS, at_work, masking, stored
from statistics_trainer import COMMAND, SPEC, predictions_of

from raflora.cli.results.export import export
from raflora.cli.results.origin import read_origin
from raflora.cli.run.coordinator import _export
from raflora.common.lora.codec import Layout, decode
from raflora.common.reports.calibration import best_temperature, tempered_losses
from raflora.common.reports.counting import count_predictions, softmax
from raflora.common.reports.report import report_of
from raflora.common.transport.connection import Connection
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.global_adapter.merging import train_loss_of
from raflora.coordinator.servicers.reports_view import data_report, metrics_reports
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.watching.warnings import evaluation_warnings
from raflora.worker.adapter_files.peft_format import read_peft_folder
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.secure_aggregation.report_participant import ReportParticipant
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.site_state import egress

pytestmark = pytest.mark.search
OWN = SitePolicy(may_send_own_results=True)


def federation(folder: Path, **changes: object) -> CoordinatorConfig:
    settings = {"aggregation__secure_reports": True, "rounds__evaluate_every": 1, "evaluation__metric": "macro_f1"}
    return masking(folder, **{**settings, **changes})


def pooled(number: int, sites: tuple[str, ...] = tuple(RANKS)) -> tuple[np.ndarray, np.ndarray]:
    logits, labels = zip(*(predictions_of(site, number) for site in sites), strict=True)
    return np.concatenate(logits), np.concatenate(labels)


async def test_the_report_is_that_of_the_pooled_records_and_a_missing_site_is_not_revealed(tmp_path: Path) -> None:
    config = federation(tmp_path, rounds__num_rounds=3, adapter__head="closed-form")
    async with serving(config) as address, at_work(tmp_path, address, trainer=COMMAND) as sites:
        await asyncio.gather(*sites.values())
    state = stored(config)
    _, without_eve, last = state.history
    logits, labels = pooled(3)
    exact = report_of(count_predictions(softmax(logits), labels))
    [report] = metrics_reports(state, config)
    assert [(c.actual, c.predicted, c.count) for c in report.confusion] == list(exact.confusion)
    assert (report.reporting_sites, len(report.omissions), len(report.classes[2].roc) > 2) == (5, 0, True)
    assert report.metrics["auroc"].value == pytest.approx(exact.metrics["auroc"].value, abs=2e-3)
    assert report.metrics["calibration_error"].value == pytest.approx(
        exact.metrics["calibration_error"].value, abs=1e-5
    )
    assert last.sums["calibration"] == pytest.approx((200, *tempered_losses(logits, labels)), abs=1e-4)
    assert state.best is not None
    assert (state.best.round, state.best.metric) == (3, "macro_f1")
    total = data_report(state, config).total
    assert (total.num_records, total.class_counts, total.num_duplicates) == (200, [95, 95, 10], 15)
    assert total.test_class_counts == np.bincount(labels).tolist()

    [rest] = without_eve.pooled
    assert rest.metrics.keys() == {"accuracy", "eval_loss"}
    assert rest.metrics["eval_loss"] == pytest.approx(tempered_losses(*pooled(2, tuple(RANKS)[:4]))[12] / 160)
    assert "class counts" in without_eve.withheld
    assert "a site of the earlier sums is missing" in without_eve.withheld

    assert not any(one.metrics or one.sums for record in state.history for *_, one in record.evaluations)
    assert not any(client.profile.data and client.profile.data.num_records for client in state.clients.values())
    own = [entry for entry in egress.read_entries(tmp_path / "ada/state")[0] if entry["kind"] == "evaluation"][-1]
    logits, labels = predictions_of("ada", 3)
    cells = Counter(zip(labels.tolist(), logits.argmax(axis=1).tolist(), strict=True))
    assert (own["words"], own["report"]["confusion"]) == (egress.MASKED, sorted([*c, n] for c, n in cells.items()))
    assert own["report"]["data_summary"][4] == 40, "the number of records"


@pytest.mark.parametrize("strict", [("ada",), ("ada", "bob", "cem")])
async def test_the_coordinator_cannot_tell_which_site_has_only_small_classes_or_who_knows_the_loss(
    strict: tuple[str, ...], tmp_path: Path
) -> None:
    config = federation(tmp_path, rounds__min_clients=4)
    names = ("ada", "bob", "cem")
    policies = {name: SitePolicy(min_cell_size=35) for name in strict} | {"dan": SitePolicy(may_send_metrics=False)}
    async with (
        serving(config) as address,
        at_work(tmp_path, address, policies, {}, (*names, "dan"), trainer=COMMAND) as sites,
    ):
        await asyncio.gather(*sites.values())
    [record] = stored(config).history
    statuses = {result.counts_status for *_, result in record.evaluations}
    assert (len(record.evaluations), statuses) == (3, {"not_summed" if strict == names else "summed"})
    assert ("every site has a class below" in record.withheld) == (strict == names)
    assert isnan(train_loss_of(record)), "one dropout would have left two sites in it"
    async with (
        serving(config) as address,
        at_work(tmp_path, address, {"bob": OWN}, names=["bob"], trainer=COMMAND) as sites,
    ):
        with pytest.raises(PolicyRefused, match="in the clear"):
            await sites["bob"]


async def test_a_sum_goes_on_after_everybody_restarts_in_the_middle_of_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bob sends his own results, and Cem has a privacy budget, so that three organizations remain for the counts."""
    config = federation(tmp_path)
    masking_began = Event()
    stopped = Event()
    policies = {"bob": OWN, "cem": SitePolicy(privacy=PrivacyPolicy(epsilon=8, num_examples="exact"))}
    vector = ReportParticipant.report_vector

    def slowly(self: ReportParticipant) -> bytes:
        content = vector(self)
        if self.client_id == "eve":
            masking_began.set()
            stopped.wait(60)
        return content

    monkeypatch.setattr(ReportParticipant, "report_vector", slowly)
    first = serving(config)
    async with at_work(tmp_path, await first.__aenter__(), policies, trainer=COMMAND):
        assert await asyncio.to_thread(masking_began.wait, 60)
        await first.__aexit__(None, None, None)
        stopped.set()
    assert stored(config).history[0].evaluated_at is None
    async with serving(config) as address, at_work(tmp_path, address, policies, trainer=COMMAND) as sites:
        await asyncio.gather(*sites.values())
    [record] = (state := stored(config)).history
    statuses = {name: result.counts_status for name, _, result in record.evaluations}
    assert statuses.pop("bob") in ("sent", "reduced")
    assert statuses == {"ada": "summed", "dan": "summed", "eve": "summed"}
    assert [name for name, _, result in record.evaluations if result.metrics] == ["bob"]
    logits, labels = pooled(1, ("ada", "bob", "dan", "eve"))
    assert record.sums["calibration"] == pytest.approx((160, *tempered_losses(logits, labels)), abs=1e-4)
    assert record.pooled[0].metrics["eval_loss"] == pytest.approx(tempered_losses(logits, labels)[12] / 160)
    assert not any("policy" in warning.sentence for warning in evaluation_warnings(state))


async def test_every_export_of_an_evaluated_round_has_its_temperature_folded_in(tmp_path: Path) -> None:
    config = federation(tmp_path, aggregation__masked=False)
    written = asyncio.Event()
    loop = asyncio.get_running_loop()
    temperature = best_temperature(tempered_losses(*pooled(1)).tolist())

    def publish(folder: Path, published: object) -> None:
        _export(folder, published)
        if published.temperature:
            loop.call_soon_threadsafe(written.set)

    coordinator = serving(config, on_published=partial(publish, tmp_path / "latest"))
    async with coordinator as address, at_work(tmp_path, address, trainer=COMMAND) as sites:
        await asyncio.gather(*sites.values())
        await asyncio.wait_for(written.wait(), 60)
        await export(tmp_path / "best", best=True, connection=Connection(coordinator=address, insecure=True))
    await export(tmp_path / "copy", from_=tmp_path / "best")
    content = FileBlobs(config.state_dir / "blobs").verify(stored(config).adapter_digest).read_bytes()
    trained = decode(content, Layout(SPEC, 4), "published").tensors
    assert temperature > 2
    for folder in (tmp_path / name for name in ("latest", "best", "copy")):
        assert read_origin(folder).temperature == json.loads((folder / "raflora.json").read_text())["temperature"]
        assert read_origin(folder).temperature == temperature
        for name, tensor in read_peft_folder(folder)[0].tensors.items():
            np.testing.assert_allclose(tensor * temperature, trained[name], rtol=1e-6)
    assert f"temperature {temperature:.3g}" in (tmp_path / "best/README.md").read_text()
