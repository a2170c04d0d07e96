"""The simulated rounds in which nobody trains: evaluations and head statistics. No client drops out."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial, reduce

import numpy as np

from raflora.common.lora.codec import digest_of, encode
from raflora.common.lora.head_statistics import MIN_CLASS_RECORDS, OutputLayer
from raflora.common.lora.statistics_file import (
    StatisticsLayout,
    check_statistics,
    decode_statistics,
    encode_statistics,
    from_secure_sum,
    max_count_of,
    secure_values,
)
from raflora.common.secure_aggregation.wide_sum import from_wide_words, to_wide_words
from raflora.common.telemetry.metric_names import LOSS
from raflora.coordinator.federation.requests import AbortRound, Claim, SubmitEvaluation
from raflora.coordinator.federation.rounds import Evaluation, OpenRound
from raflora.coordinator.federation.step import SumStatistics, pending
from raflora.coordinator.global_adapter.head_exchange import NoHead, publication, solve_head, summed
from raflora.coordinator.settings_rules import counts_facts
from raflora.simulation.clients.local_work import EvaluationSet, StatisticsTask, StatisticsWork
from raflora.simulation.engine.driver import DIVERGENCES, Driver, RoundCallbacks, failure_reason


def evaluate_published(driver: Driver, opened: OpenRound) -> None:
    """Score the published adapter on each client's validation records. It takes no time."""
    setup = driver.setup
    for assignment, client, got in driver.handed_out(opened.assignments):
        name = client.client_id
        driver.ask(Claim(name, opened.kind, opened.number, opened.attempt, got.digest))
        token = driver.checkpoint.state.last_lease_token
        scaling = setup.manifest.scaling(assignment.rank)
        evaluate = partial(setup.work.evaluate, got.adapter, scaling=scaling, remainder=got.remainder)
        evaluation = Evaluation(0)
        with suppress(*DIVERGENCES):  # the round then has no score, and the run's own evaluation reports it
            if client.validation.size:
                found = evaluate(EvaluationSet("validation", client.validation))
                evaluation = Evaluation(found.num_examples, {**found.metrics, LOSS: found.loss})
            if counts_facts(setup.manifest):
                evaluation = replace(evaluation, sums=evaluate(EvaluationSet("facts", client.train)).knowledge.sums)
        driver.ask(SubmitEvaluation(name, token, opened.number, opened.attempt, got.digest, evaluation))
    at = driver.checkpoint
    if at.state.best is None or at.state.best.round == opened.number:
        driver.checkpoint = replace(at, best=at.adapter if at.state.best else None)


def exchange_statistics(driver: Driver, opened: OpenRound, callbacks: RoundCallbacks) -> None:
    """Sum all clients' head statistics and publish the head. If they determine none, the head is trained."""
    manifest = driver.setup.manifest
    layer = driver.setup.manifest.closed_form_layer
    assert layer is not None, "an exchange opened in a federation without a closed-form head"  # noqa: S101
    try:
        contents = _statistics(driver, opened, layer, callbacks)
        layout = manifest.statistics_layout
        if manifest.protection.is_masked:
            words = (to_wide_words(secure_values(content, layout, "a client"), 1) for content in contents)
            total, impurities = from_secure_sum(from_wide_words(reduce(np.add, words)), layout)
        else:
            total, impurities = summed(decode_statistics(content, layout, "a client") for content in contents)
        (command,) = pending(driver.checkpoint.state)
        assert isinstance(command, SumStatistics), "all clients have sent their statistics"  # noqa: S101
        adapter = solve_head(command, driver.checkpoint.adapter, (total, impurities), manifest)
    except (NoHead, *DIVERGENCES) as error:
        driver.ask(AbortRound(opened.number, failure_reason(error)))
        return
    stored = digest_of(encode_statistics(total, StatisticsLayout(layer, is_sum=True)))
    driver.checkpoint = replace(driver.checkpoint, adapter=adapter)
    driver.ask(publication(command, total, impurities, (digest_of(encode(adapter)), stored), manifest.recipe))


def _statistics(driver: Driver, opened: OpenRound, layer: OutputLayer, callbacks: RoundCallbacks) -> Iterator[bytes]:
    """Submit and yield each client's statistics, checked as by a coordinator."""
    manifest = driver.setup.manifest
    work = driver.setup.work
    layout = StatisticsLayout(layer)
    assert isinstance(work, StatisticsWork), "the clients offered statistics"  # noqa: S101
    for assignment, client, got in driver.handed_out(opened.assignments):
        task = StatisticsTask(client, got.adapter, layer, 1 if manifest.protection.is_masked else MIN_CLASS_RECORDS)
        content = encode_statistics(work.collect(task), layout)
        statistics = decode_statistics(content, layout, client.client_id)
        check_statistics(statistics, max_count_of(manifest.model.task, client.num_examples), client.client_id)
        driver.upload(opened, assignment, got.digest, content)
        callbacks.trained(replace(opened, number=1), 0)
        yield content
