"""The requests that write a measurement of the site's records to a file."""

import time
from dataclasses import replace
from functools import partial
from pathlib import Path

from raflora.common.errors import InvalidRequest
from raflora.common.lora.head_statistics import HeadStatistics, output_layer_for
from raflora.common.lora.statistics_file import StatisticsLayout, encode_statistics
from raflora.common.privacy.queries import Query, SumRequest
from raflora.common.system.durable import write_durably
from raflora.worker.site_state.leakage_scores import MEASUREMENTS
from raflora.worker.site_state.recitation import RECITATION
from raflora.worker.site_state.split_rule import Use
from raflora.worker.trainer.data_loading import records_of
from raflora.worker.trainer.dp.sums import SUM_BATCH, Summed, clipped_sum
from raflora.worker.trainer.handlers.session import Session
from raflora.worker.trainer.measuring.head_statistics import collect_statistics
from raflora.worker.trainer.measuring.identifier_search import Pace, personal_records
from raflora.worker.trainer.measuring.leakage import measure_leakage, with_members
from raflora.worker.trainer.measuring.recitation import TEXT_BATCH, measure_recitation
from raflora.worker.trainer.out_of_memory import MicroBatch
from raflora.worker.trainer_protocol import AskIdentifiers, Collect, Collected


def collect_head(session: Session, request: Collect) -> Collected:
    """Write the statistics for a closed-form head."""
    session.load_slice(request.given)
    group = session.group
    model = session.model
    layer = output_layer_for(model.spec, model.task.name, len(model.labels))
    if layer is None or session.config.evaluator:
        raise InvalidRequest("trainer: Collect, but this worker has no output layer or no training data")
    session.records.note(Use.TRAINED, 0)
    progress = session.progress("collecting statistics")

    def at_once(micro_batch: int) -> HeadStatistics:
        return collect_statistics(
            model,
            session.data.train,
            layer,
            collator=session.preparation.collator,
            batch_size=micro_batch,
            min_records=request.min_records,
            report=progress,
            group=group,
            class_counts=session.data.class_counts,
            checkpoints=session.checkpoint_files(request),
        )

    statistics = session.fit(
        session.evaluating, at_once, batch_size=session.evaluation_batch, doing="collecting head statistics"
    )
    if group.is_first:
        write_durably(Path(request.statistics_path), encode_statistics(statistics, StatisticsLayout(layer)))
    return Collected()


def collect_sum(session: Session, request: Collect) -> Collected:
    """Write the exact values of a private federation's sum, to which the agent adds the noise."""
    session.load_slice(request.given)
    query = Query(request.query)
    path = Path(request.statistics_path)
    data = session.data
    device = session.model.device
    whitening = path.with_suffix(".whitening").read_bytes()
    examples, units = (data.test, data.test_units) if query is Query.TEST else (data.train, data.train_units)
    is_test = query is Query.TEST
    if not is_test or session.config.policy.privacy is not None:
        session.records.note(Use.TESTED if is_test else Use.TRAINED, request.given.round)
    by_unit = units.of(len(examples), per_person=request.per_person)
    checkpoints = session.checkpoint_files(request)
    summed = Summed(examples, by_unit, session.preparation.collator, request.given.quantities, checkpoints)
    progress = session.progress(f"summing {query}")
    values, _ = (session.training if query is Query.GRADIENTS else session.evaluating).fit(
        lambda batch: clipped_sum(session.model, summed, SumRequest(query, 1.0, whitening), batch, progress),
        batch_size=session.config.batch_size or SUM_BATCH,
        doing=f"summing {query}",
        device=str(device),
    )
    write_durably(path, values.astype("<f8").tobytes(), mode=0o600)
    return Collected()


def collect_leakage(session: Session, request: Collect) -> Collected:
    """Write the measurements of the membership test."""
    session.load_slice(request.given)
    model = session.model
    collator = session.preparation.collator
    data = with_members(session.data, session.records.members(request.given.round))
    search = session.identifiers.lists(request.detectors)
    progress = session.progress("testing for leakage")
    found = session.fit(
        session.evaluating,
        lambda batch: measure_leakage(model, data, collator, batch, progress, search=search),
        batch_size=session.evaluation_batch,
        doing="testing for leakage",
    )
    found = replace(found, num_missing=session.records.num_missing(request.given.round))
    session.write_private(Path(request.statistics_path), MEASUREMENTS.dump_json(found))
    return Collected()


def ask_identifiers(session: Session, request: AskIdentifiers) -> Collected:
    """Write how many of the site's identifiers an adapter recites."""
    started = time.monotonic()
    session.load_alone(request.given)
    model = session.model
    rule = session.records.split.rule
    preparation = model.task.prepare(model.folder, model.base, model.labels, session.config.data)
    split = records_of(session.identifiers, preparation)
    personal = personal_records(session.identifiers, split, request.detectors)
    progress = session.progress("asking for identifiers")
    pace = Pace(progress, request.seconds, started, session.group.agree)
    ask = partial(measure_recitation, model, personal, preparation=preparation, pace=pace)
    found = session.fit(
        MicroBatch(halvings=session.halvings), ask, batch_size=TEXT_BATCH, doing="asking for identifiers"
    )
    missing = replace(session.records, split=split).num_missing(request.given.round)
    found = replace(found, num_missing=missing, is_split_unknown=bool(rule.changed_digest))
    session.write_private(Path(request.result_path), RECITATION.dump_json(found))
    return Collected()
