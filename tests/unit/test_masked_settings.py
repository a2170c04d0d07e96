"""Secure aggregation: the settings it requires, the values derived from them, and the site's stored record."""

from dataclasses import replace
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest
from coordinators import BASE_MODEL, SPEC, config_of
from masking_sites import masking

from raflora.common.errors import ConfigError
from raflora.common.secure_aggregation.quantization import limit_of
from raflora.common.secure_aggregation.roster import Attempt
from raflora.common.system.digests import Checksum
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.settings_checks import check_settings
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.secure_aggregation import record
from raflora.worker.agent.secure_aggregation.record import RecordDamaged
from raflora.worker.agent.secure_aggregation.secrets import Secrets, fix_vector


@pytest.mark.parametrize(
    ("changes", "refusal"),
    [
        ({"aggregation__method": "raflora"}, "raflora needs the individual updates"),
        ({"rounds__min_clients": 2, "rounds__quorum": 1}, "a sum needs 3 organizations"),
        ({"rounds__min_clients": 3000}, "secure aggregation supports at most 2588 sites"),
        ({"rounds__quorum": 0.4}, "a round may close with fewer updates"),
        ({"training__local_steps": 3}, "individual updates can be recovered from their sum"),
        ({"training__local_steps": 0, "training__local_epochs": 0.5}, "secure aggregation needs at least 1,"),
        ({"limits": {"max_partition_norm": 3.0}}, "secure aggregation hides an update's norm"),
    ],
)
def test_settings_incompatible_with_secure_aggregation_are_rejected(
    tmp_path: Path, changes: dict[str, Any], refusal: str
) -> None:
    check_settings(masking(tmp_path))
    with pytest.raises(ConfigError, match=refusal):
        check_settings(masking(tmp_path, **changes))


def test_a_federation_without_secure_aggregation_keeps_its_digest(tmp_path: Path) -> None:
    content = Manifest.of(config_of(tmp_path), SPEC, BASE_MODEL).content
    assert b"masked" not in content
    assert b"min_organisations" not in content


def test_every_attempt_of_a_secure_aggregation_round_has_a_new_seed(tmp_path: Path) -> None:
    masked, opened = (Manifest.of(config, SPEC, BASE_MODEL) for config in (masking(tmp_path), config_of(tmp_path)))
    assert opened.plan(3, "ada").seed == opened.plan(3, "ada", attempt=2).seed
    assert masked.plan(3, "ada").seed != masked.plan(3, "ada", attempt=2).seed


def test_the_range_of_a_sum_follows_from_learning_rate_and_steps(tmp_path: Path) -> None:
    by_steps = Manifest.of(masking(tmp_path, training__local_steps=7), SPEC, BASE_MODEL)
    assert limit_of(by_steps.learning_rate(1), by_steps.steps(10**6)) == 2 * 1.0 * 7
    by_epochs = Manifest.of(masking(tmp_path, training__local_epochs=0.5, training__batch_size=16), SPEC, BASE_MODEL)
    assert limit_of(by_epochs.learning_rate(1), by_epochs.steps(100)) == 2 * 1.0 * 4  # half of seven batches


# --- The site's record


def test_keys_are_for_one_update_of_one_attempt(tmp_path: Path) -> None:
    first = record.begin(tmp_path, Attempt("m", 1, 1), "ada", "update")
    assert record.begin(tmp_path, Attempt("m", 1, 1), "ada", "update") == first
    again = record.begin(tmp_path, Attempt("m", 1, 1), "ada", "another update")
    assert first.mask_key != again.mask_key
    assert (tmp_path / record.FILE).stat().st_mode & 0o077 == 0


def test_a_site_that_has_shared_its_secrets_never_restarts_that_attempt(tmp_path: Path) -> None:
    for number in (1, 2, 3):
        kept = record.begin(tmp_path, Attempt("m", number, 1), "ada", "update")
        record.keep(tmp_path, with_shares(kept))
    for number in (1, 2, 3):
        with pytest.raises(
            PolicyRefused, match=f"round {number}, attempt 1: this site has already taken part in this sum"
        ):
            record.begin(tmp_path, Attempt("m", number, 1), "ada", "update")
    assert record.begin(tmp_path, Attempt("m", 2, 2), "ada", "update").attempt == Attempt("m", 2, 2)
    assert record.begin(tmp_path, Attempt("other", 1, 1), "ada", "update").attempt.manifest_digest == "other"


def test_an_update_that_was_sent_masked_is_never_summed_again(tmp_path: Path) -> None:
    kept = record.begin(tmp_path, Attempt("m", 1, 1), "ada", "update")
    record.keep(tmp_path, replace(with_shares(kept), vector="digest"))
    with pytest.raises(PolicyRefused, match="or in another with the same update"):
        record.begin(tmp_path, Attempt("m", 1, 2), "ada", "update")
    assert record.begin(tmp_path, Attempt("m", 1, 2), "ada", "trained anew").update == "trained anew"


@pytest.mark.parametrize(("earlier", "later"), list(permutations(["0" * 64, Checksum().hexdigest()])))
def test_an_update_is_refused_if_the_record_could_know_it_by_another_name(tmp_path, earlier, later):
    kept = record.begin(tmp_path, Attempt("m", 1, 1), "ada", earlier)
    record.keep(tmp_path, replace(with_shares(kept), vector="digest"))
    assert not record.can_recognize(tmp_path, later)
    with pytest.raises(PolicyRefused, match="the update is from another release"):
        record.begin(tmp_path, Attempt("m", 1, 2), "ada", later)
    assert record.begin(tmp_path, Attempt("head-statistics/m", 1, 2), "ada", later).update == later


def test_only_one_vector_is_sent_under_the_same_masks(tmp_path: Path) -> None:
    kept = fix_vector(with_shares(record.begin(tmp_path, Attempt("m", 1, 1), "ada", "update")), "digest")
    assert fix_vector(kept, "digest") == kept
    with pytest.raises(PolicyRefused, match="the masked vector has changed"):
        fix_vector(kept, "another digest")


def with_shares(kept: Secrets) -> Secrets:
    return replace(kept, roster="digest", seeds=(b"\1" * 32,), shares=b"sealed")


@pytest.mark.parametrize(
    "content", [b"", b"[]", b'{"format": 3, "present": null, "past": []}', b'{"format": 1, "present": {}, "past": {}}']
)
def test_a_damaged_record_is_not_treated_as_empty(tmp_path: Path, content: bytes) -> None:
    (tmp_path / record.FILE).write_bytes(content)
    with pytest.raises(RecordDamaged, match="the secure aggregation record cannot be read"):
        record.begin(tmp_path, Attempt("m", 1, 1), "ada", "update")
