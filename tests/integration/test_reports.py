"""Class counts and data summaries at a real coordinator: pooling, the best adapter, old workers and bad input."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from coordinators import BASE_MODEL, SPEC, NumpyClient, clients_of, config_of, entries_of, observing, serving

from raflora.common.errors import InvalidRequest
from raflora.common.reports.counting import count_predictions
from raflora.common.reports.counts import encode_counts
from raflora.common.reports.data_summary import WITHHELD, DataSummary
from raflora.common.version import PROTOCOL
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.state import State
from raflora.coordinator.stores.event_codec import event_of, snapshot_of, state_of
from raflora.v1 import admin_pb2
from raflora.v1 import status_pb2 as pb
from raflora.worker.agent.messages import Evaluation, JoinDetails, RankProfile

LABELS = [0] * 90 + [1] * 10
FINDS_NONE = [0] * 100  # accuracy 0.9, balanced accuracy 0.5
FINDS_ALL = [0] * 72 + [1] * 28  # accuracy 0.82, balanced accuracy 0.9


def federation(folder: Path, **changes: Any) -> CoordinatorConfig:
    usual = {"model__labels": ["no", "yes"], "rounds__min_clients": 1, "rounds__evaluate_every": 1}
    return config_of(folder, **{**usual, "evaluation__metric": "balanced_accuracy", **changes})


def counts_of(guesses: list[int], num_classes: int = 2) -> bytes:
    return encode_counts(count_predictions(np.eye(num_classes)[guesses], LABELS[: len(guesses)]))


async def train(*clients: NumpyClient) -> None:
    for client in clients:
        await client.do(await client.fetch_task())


async def evaluate(client: NumpyClient, content: bytes, loss: float = 1.0) -> None:
    evaluation = Evaluation(await client.fetch_task(), 100, {"eval_loss": loss}, content)
    await client.rpc.submit_evaluation(evaluation)


async def status_at(address: str) -> pb.FederationStatus:
    async with observing(address) as observer:
        await observer.finished()
        return (await observer.status.GetStatus(pb.GetStatusRequest())).status


async def test_a_model_that_finds_no_case_is_a_warning_and_not_the_best(tmp_path: Path) -> None:
    config = federation(tmp_path, rounds__num_rounds=3, rounds__min_clients=2)
    async with serving(config) as address, clients_of(address, {"ada": 2, "old": 2}) as (ada, old):
        for guesses in (FINDS_NONE, FINDS_ALL, FINDS_NONE):
            await train(ada, old)
            await evaluate(ada, counts_of(guesses))
            await old.do(await old.fetch_task())
        status = await status_at(address)
    assert (status.best.round, status.best.value, status.best.num_examples) == (2, pytest.approx(0.9), 100)
    assert any("no better than the baseline in round 3" in warning for warning in status.warnings)
    assert [report.round for report in status.reports] == [3, 2]
    assert [(one.names, one.reason) for one in status.reports[0].omissions] == [
        ("old", "class counts: not reported by this worker's version")
    ]
    async with serving(config) as address:
        assert (await status_at(address)).reports == status.reports
    state = State()
    for entry in entries_of(config):
        state = evolve(state, event_of(entry))
    assert [bool(record.pooled[0].report_json) for record in state.history] == [False, True, True]
    assert '"counts":' not in snapshot_of(state).replace('"counts":""', "")
    assert state_of(snapshot_of(state)) == state


async def test_without_counts_the_loss_selects_the_best_adapter_and_stops_early(tmp_path: Path) -> None:
    config = federation(tmp_path, rounds__num_rounds=9, evaluation__patience=1)
    async with serving(config) as address, clients_of(address, {"ada": 2}) as (ada,):
        for loss in (0.9, 0.5, 0.7):
            await train(ada)
            await evaluate(ada, b"", loss)
        status = await status_at(address)
    assert (status.best.round, status.best.metric, status.last_round.round) == (2, "eval_loss", 3)
    assert not status.warnings


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (counts_of(FINDS_ALL, 3), "found 3 classes"),
        (counts_of([0] * 50), "on 100 examples"),
        (b"\x01", "end before"),
        (bytes(300_000), "at most 262144"),
    ],
    ids=["classes", "total", "truncated", "size"],
)
async def test_counts_that_do_not_fit_are_refused(tmp_path: Path, content: bytes, words: str) -> None:
    async with serving(federation(tmp_path)) as address, clients_of(address, {"ada": 2}) as (ada,):
        await train(ada)
        with pytest.raises(InvalidRequest, match=words):
            await evaluate(ada, content)


async def test_the_data_report_is_there_before_round_1_and_concludes_nothing_from_withheld_counts(
    tmp_path: Path,
) -> None:
    usual = DataSummary(100, (60, 40, 0), (20, 20, 0))
    summaries = {
        "ada": usual,
        "bob": replace(usual, class_counts=(50, 50, 0), num_duplicates=30),
        "cyd": replace(usual, class_counts=(0, 100, 0)),
        "dan": replace(usual, class_counts=(WITHHELD, WITHHELD, 0), status="reduced"),
    }
    async with serving(config_of(tmp_path)) as address, observing(address) as observer:

        async def join(name: str, summary: DataSummary) -> None:
            rpc = NumpyClient(address, name, 2).rpc
            try:
                await rpc.join(JoinDetails(PROTOCOL, RankProfile(2, "cpu", 1, 100), BASE_MODEL, SPEC, data=summary))
            finally:
                await rpc.close()

        for name, summary in summaries.items():
            await join(name, summary)
            await observer.admin.Pause(admin_pb2.PauseRequest())
        with pytest.raises(InvalidRequest, match="data summary: 4 classes"):
            await join("eve", replace(usual, class_counts=(1, 2, 3, 4)))
        report = (await observer.status.GetDataReport(pb.GetDataReportRequest())).report
        assert not (await observer.see()).assignments
    assert (report.num_examples, list(report.total.class_counts)) == (400, [110, 190, 0])
    assert list(report.findings) == [
        "no site has training examples of perhaps, so the model cannot learn to find them",
        "cyd has no training examples of no",
        "the training counts of no, yes are withheld by a site's policy; at least one of these classes has very few "
        "examples there",
        "the class shares of cyd are far from those of every other site",
        "bob: 30% of the records are duplicates, which inflate the site's weight",
    ]


async def test_accuracy_is_compared_with_the_class_shares_if_no_counts_arrive(tmp_path: Path) -> None:
    async with (
        serving(federation(tmp_path, rounds__num_rounds=1)) as address,
        clients_of(address, {"ada": 2}) as (ada,),
    ):
        profile = RankProfile(2, "cpu", 1, 1000)
        summary = DataSummary(1000, (980, 20))
        await ada.rpc.join(JoinDetails(PROTOCOL, profile, BASE_MODEL, SPEC, data=summary))
        await train(ada)
        await ada.rpc.submit_evaluation(Evaluation(await ada.fetch_task(), 100, {"accuracy": 0.98, "eval_loss": 0.1}))
        (warning,) = (await status_at(address)).warnings
    assert "its accuracy is 98.0 %, and always predicting the most frequent class gets about 98.0 %" in warning
