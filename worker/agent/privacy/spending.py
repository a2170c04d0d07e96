"""A site's noised sums and its ledger: how much noise a sum needs, and the entry that pays for it. Blocking."""

import math
from dataclasses import dataclass, replace
from hashlib import sha256

import structlog

from raflora.common.privacy.queries import HEAD_QUERIES, Query, SumRequest
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.messages import Task
from raflora.worker.agent.privacy.accounting import compute_epsilon
from raflora.worker.agent.privacy.budget import sum_delta, sum_noise
from raflora.worker.agent.privacy.disclosure import reported_examples
from raflora.worker.agent.privacy.ledger import (
    LedgerEntry,
    append_entry,
    entries_for_split,
    entries_in,
    locked,
    unit_of_ledger,
    with_unit,
)
from raflora.worker.agent.privacy.units import settings_digest
from raflora.worker.agent.secure_aggregation.shared_noise import check_shared_noise
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state.egress import has_legacy_budget
from raflora.worker.site_state.split_rule import read_rule

_MAX_NOISE_RATIO = 5.0  # over the first round's or evaluation's; only what rounding left of a budget needs more

log = structlog.get_logger()


def check_budget_is_kept(config: WorkerConfig, proposed: float) -> None:
    """Raise PolicyRefused if the site lacks a budget that is proposed or was spent, and has not declined it."""
    if config.policy.privacy is not None or config.without_privacy_budget or config.evaluator:
        return
    if proposed:
        why = f"the federation proposes epsilon {proposed:g}"
    elif entries_in(config.state_dir):
        why = "these records were trained under one before"
    else:
        return
    raise PolicyRefused(
        f"site policy: this site has no privacy budget, but {why}; set policy.privacy.epsilon, or train without noise "
        "with without_privacy_budget = true"
    )


def check_private_site(config: WorkerConfig) -> None:
    """Raise PolicyRefused if this site cannot compute noised sums. Warn about what it leaves out of them."""
    if config.launch.is_group or config.data.packing:
        raise PolicyRefused("a private federation clips each record in one process; remove [launch] and data.packing")
    check_shared_noise(config.policy, is_new_site=not has_legacy_budget(config.state_dir))
    if config.policy.privacy is not None and not config.policy.sends_noised_counts:
        log.warning("this site withholds a report", why='set policy.privacy.metrics = "noised" to add to the score')


@dataclass(frozen=True)
class NoisedSumBudget:
    """The part of the privacy budget that one noised sum of this site's records takes."""

    config: WorkerConfig
    task: Task
    request: SumRequest
    num_examples: int

    def planned(self) -> LedgerEntry | None:
        """Return the entry that the sum needs, or None without a budget. Raises PolicyRefused or LedgerDamaged.

        No round or evaluation has less noise than the federation's first, whatever the coordinator announces later.
        """
        config = self.config
        task = self.task
        query = self.request.query
        share = self.request.share
        if (policy := config.policy.privacy) is None:
            return None
        known = entries_in(config.state_dir)
        split = split_digest(config)
        relevant = entries_for_split(known, split, is_test=query is Query.TEST)
        own = [
            each for each in relevant if (each.manifest_digest, each.epsilon) == (task.manifest_digest, policy.epsilon)
        ]
        steps = [each.noise for each in own if each.query == query and query not in HEAD_QUERIES]
        if policy.rounds is not None and query is Query.GRADIENTS:
            share = min(share, 1 / max(1, policy.rounds - len(steps)))
        # The noise is public, so it must not depend on the exact number of records.
        delta = sum_delta(policy, reported_examples(config.policy, self.num_examples))
        noise = max([sum_noise(policy.epsilon, delta, [each.cost for each in relevant], share), *steps[:1]])
        if math.isinf(noise) or (steps and noise > _MAX_NOISE_RATIO * steps[0]):
            raise self._used_up(policy.epsilon)
        where = task.manifest_digest, task.round, task.attempt
        entry = LedgerEntry("", *where, noise, 1.0, 1.0, 1, self.num_examples, policy.epsilon, delta)
        return replace(with_unit(entry, unit_of_ledger(known, config)), query=query.value, split=split)

    def charge(self, entry: LedgerEntry) -> LedgerEntry:
        """Durably record the entry, unless its secure sum is paid for. Raises PolicyRefused if it does not fit."""
        policy = self.config.policy.privacy
        with locked(self.config.state_dir):
            known = entries_in(self.config.state_dir)
            if paid := next((each for each in known if entry.sum_key and each.sum_key == entry.sum_key), None):
                return paid
            relevant = entries_for_split(known, entry.split, is_test=entry.query == Query.TEST)
            spent = compute_epsilon([each.cost for each in (*relevant, entry)], entry.delta)
            if spent > (budget := min(entry.epsilon, policy.epsilon) if policy else entry.epsilon) * (1 + 1e-9):
                raise self._used_up(budget)
            append_entry(self.config.state_dir, known, entry)
        unit = ("test " if entry.query == Query.TEST else "") + (entry.unit or "record")
        log.info(
            "privacy budget", sum=entry.query, noise=round(entry.noise, 3), epsilon=round(spent, 3), of=budget, per=unit
        )
        return entry

    def _used_up(self, epsilon: float) -> PolicyRefused:
        number = self.task.round
        is_test = self.request.query is Query.TEST
        whose = "the test records' privacy budget" if is_test else "the privacy budget"
        advice = f"; `raflora set rounds.num_rounds={number - 1}` ends the federation" * (number > 1 and not is_test)
        return PolicyRefused(f"site policy: {whose} is used up (epsilon {epsilon:g}){advice}")


def split_digest(config: WorkerConfig) -> str:
    """Return what decides who is in the test split. The ledger adds up both sides of entries that differ in it."""
    rule = read_rule(config.state_dir)
    if rule.is_legacy:
        return settings_digest(config.data)
    deciding = settings_digest(config.data), rule.task, rule.with_answers, rule.min_holdout, rule.max_holdout
    return sha256(repr((*deciding, *rule.also_held)).encode()).hexdigest()[:16]
