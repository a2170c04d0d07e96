"""The sizes of a site's splits as a site with a budget tells them: noised once, paid for, and then reused. Blocking.

They count units of privacy, so that each person or record moves them by 1. Everything public that depends on the size
of the data, such as the steps of DP-SGD, follows from them.
"""

import math
import secrets
from dataclasses import dataclass, replace

import numpy as np
import structlog

from raflora.common.privacy.noise import DEFAULT_DELTA, with_noise
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.privacy.budget import sum_noise
from raflora.worker.agent.privacy.ledger import (
    COUNT,
    TEST_COUNT,
    LedgerEntry,
    append_entry,
    entries_for_split,
    entries_in,
    locked,
    unit_of_ledger,
    with_unit,
)
from raflora.worker.agent.privacy.spending import split_digest
from raflora.worker.config import WorkerConfig
from raflora.worker.policy_config import PrivacyPolicy
from raflora.worker.readers.source_digest import content_digest
from raflora.worker.site_state.egress import has_legacy_budget
from raflora.worker.trainer_protocol import Loaded

_SHARE = 0.01  # of the remaining budget, measured in 1 / noise^2
_MAX_NOISE_RATIO = 5.0  # over the last count's; beyond it, that count says more about changed data than a new one

log = structlog.get_logger()


@dataclass(frozen=True)
class NoisedCounts:
    """The numbers of units in both splits, each at least 1."""

    train: int
    test: int
    mark: str  # of the ledger's entry for `train`


def has_noised_counts(config: WorkerConfig) -> bool:
    """Return whether this site's counts get noise. One that has told them rounded under a budget goes on doing so."""
    return config.policy.hides_num_examples and not config.evaluator and not has_legacy_budget(config.state_dir)


def noised_counts(config: WorkerConfig, loaded: Loaded, time: str) -> NoisedCounts | None:
    """Return the counts for this data, and pay for them if they are new. Raises PolicyRefused or LedgerDamaged."""
    if not has_noised_counts(config) or (policy := config.policy.privacy) is None:
        return None
    data = content_digest(config.data.train) + content_digest(config.data.test)  # an opt-out changes no count
    with locked(config.state_dir):
        unit = unit_of_ledger(entries_in(config.state_dir), config)
        sizes = (loaded.num_examples, loaded.num_test_examples)
        exact = (loaded.num_records if unit.kind == "record" else loaded.num_groups) or sizes
        delta = policy.delta or DEFAULT_DELTA
        unpaid = LedgerEntry(time, "", 0, 0, 1.0, 1.0, 1.0, 1, 0, policy.epsilon, delta)
        unpaid = replace(with_unit(unpaid, unit), split=split_digest(config), data=data)
        train = _count(config, policy, replace(unpaid, query=COUNT), exact[0])
        test = _count(config, policy, replace(unpaid, query=TEST_COUNT), exact[1])
    return NoisedCounts(train.num_examples, test.num_examples, train.mark)


def _count(config: WorkerConfig, policy: PrivacyPolicy, unpaid: LedgerEntry, exact: int) -> LedgerEntry:
    """Return the entry whose `num_examples` is the noised count. Raises PolicyRefused."""
    known = entries_in(config.state_dir)
    earlier = [each for each in known if each.query == unpaid.query]
    if same := [each for each in earlier if (each.data, each.split) == (unpaid.data, unpaid.split)]:
        return same[-1]
    costs = [each.cost for each in entries_for_split(known, unpaid.split, is_test=unpaid.query == TEST_COUNT)]
    noise = sum_noise(policy.epsilon, unpaid.delta, costs, _SHARE)
    if earlier and noise > _MAX_NOISE_RATIO * earlier[-1].noise:
        return earlier[-1]
    if math.isinf(noise):
        raise PolicyRefused(
            f"site policy: the privacy budget is used up (epsilon {policy.epsilon:g}); see `raflora privacy`"
        )
    (count,) = with_noise(np.array([float(exact)]), noise**2, secrets.token_bytes(32))
    paid = replace(unpaid, noise=noise, num_examples=max(1, round(count)))
    append_entry(config.state_dir, known, paid)
    log.info("privacy budget", sum=paid.query, noise=round(noise, 3), told=paid.num_examples, exact=exact)
    return paid
