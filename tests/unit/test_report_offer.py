"""What a site's policy lets out of its class counts and its data summary, and what the consent text says of it."""

from base64 import b64encode
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raflora.cli.joining.preview import upload_lines
from raflora.common.reports.counting import count_predictions
from raflora.common.reports.counts import CountsStatus, encode_counts
from raflora.common.reports.data_summary import WITHHELD, DataSummary
from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.agent.guard.counts_release import CountsRelease, counting_for, release_of
from raflora.worker.agent.guard.report_offer import offered_reports, preprocessing_to_send, summary_to_send
from raflora.worker.agent.messages import HandshakeResult, ModelRequest
from raflora.worker.config import WorkerConfig
from raflora.worker.policy_config import SitePolicy
from raflora.worker.site_state import egress

MODEL = ModelRequest("tiny", "", "sequence-classification", ("a", "b", "c"), ("query",), ("classifier",), 8, 0)
HANDSHAKE = HandshakeResult(1, "notes", MODEL, wants_reports=True)
SUMMARY = DataSummary(100, (90, 8, 2), (5, 5, 0), num_duplicates=2)


def site(folder: Path, **policy: Any) -> WorkerConfig:
    settings = {"state_dir": folder, "model": {"path": "tiny"}, "data": {"train": "notes.csv"}, "policy": policy}
    return WorkerConfig.model_validate(settings)


def sent(config: WorkerConfig, handshake: HandshakeResult = HANDSHAKE) -> DataSummary | None:
    return summary_to_send(offered_reports(config, handshake), config.policy, SUMMARY)


@pytest.mark.parametrize(
    ("policy", "organisations", "status"),
    [
        ({"may_send_class_counts": False}, 0, "policy"),
        ({"may_send_head_statistics": False}, 0, "policy"),
        ({"may_send_class_counts": True}, 3, "secure_aggregation"),
        ({"may_send_class_counts": True, "privacy": {"epsilon": 8}}, 0, "differential_privacy"),
    ],
)
def test_withheld_class_counts_are_neither_computed_nor_sent_nor_announced(
    tmp_path: Path, policy: dict[str, Any], organisations: int, status: str
) -> None:
    config = site(tmp_path, **policy)
    handshake = replace(HANDSHAKE, min_organisations=organisations)
    offer = offered_reports(config, handshake)
    summary = sent(config, handshake)
    limits = counting_for(offer.counts, config.policy, 1 << 16)
    assert (limits, release_of(offer.counts, limits, "AAAA")) == (None, CountsRelease(status=status))
    assert summary is not None
    assert (summary.class_counts, summary.test_class_counts, summary.status) == ((), (), status)
    assert bool(summary.num_records) is ("privacy" not in policy)
    assert "confusion matrix" not in " ".join(upload_lines(config, handshake))


def test_small_counts_in_a_summary_are_withheld(tmp_path: Path) -> None:
    hidden = replace(SUMMARY, class_counts=(90, WITHHELD, WITHHELD), status="reduced")
    assert sent(site(tmp_path)) == hidden
    assert sent(site(tmp_path, min_cell_size=5)) == replace(hidden, num_duplicates=WITHHELD)
    assert sent(site(tmp_path, min_class_records=1)) == SUMMARY


def test_two_cases_among_two_classes_keep_all_counts_at_the_site() -> None:
    limits = counting_for(CountsStatus.SENT, SitePolicy(), 1 << 16)
    labels = [0] * 98 + [1] * 2
    assert limits is not None
    encoded = b64encode(encode_counts(count_predictions(np.eye(2)[labels], labels, limits))).decode()
    assert release_of(CountsStatus.SENT, limits, encoded) == CountsRelease(status="too_few")


def test_a_site_that_joined_under_earlier_terms_must_opt_in(tmp_path: Path) -> None:
    egress.record(tmp_path, egress.EgressEntry(kind="join", words="device cpu"), time="2026-01-01T00:00:00+00:00")
    assert sent(site(tmp_path)) == DataSummary(status="policy")
    assert offered_reports(site(tmp_path, may_send_class_counts=True), HANDSHAKE).counts is CountsStatus.SENT


def test_nothing_is_sent_to_a_coordinator_that_does_not_ask(tmp_path: Path) -> None:
    assert sent(site(tmp_path), replace(HANDSHAKE, wants_reports=False)) is None
    assert counting_for(CountsStatus.SENT, SitePolicy(), max_bytes=0) is None


@pytest.mark.parametrize(
    ("policy", "levels"),
    [
        ({}, (3.0, 4001.0)),
        ({"may_send_data_summary": False}, ()),
        ({"may_send_metrics": False, "may_send_data_summary": True}, ()),
        ({"privacy": {"epsilon": 8}}, ()),
    ],
)
def test_a_measured_image_range_leaves_only_with_the_summary_and_the_metrics(
    tmp_path: Path, policy: dict[str, Any], levels: tuple[float, ...]
) -> None:
    config = site(tmp_path, **policy)
    used = Preprocessing(image_range=(3.0, 4001.0))
    assert preprocessing_to_send(config, HANDSHAKE, used) == Preprocessing(image_range=levels)
    chosen = config.model_copy(update={"data": config.data.model_copy(update={"image_range": used.image_range})})
    assert preprocessing_to_send(chosen, HANDSHAKE, used) == used
    of_images = replace(HANDSHAKE, model=replace(MODEL, task="image-classification"))
    assert "measured from the images unless data.image_range is set" in " ".join(upload_lines(config, of_images))
    assert "images" not in " ".join(upload_lines(config, HANDSHAKE))
