"""The leakage test's statistics, and its measurements on tiny models that have learned their records by heart."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from task_cases import CASES

from raflora.common.reports import leakage
from raflora.common.reports.leakage import Verbatim, Verdict, attack_of, counts_by_score, findings_of
from raflora.common.tasks import TASKS, Target
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.columns.checks import Table
from raflora.worker.data.columns.detection import usual_settings
from raflora.worker.data.loading import LocalData, load_data
from raflora.worker.readers.reading import read_rows
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state.leakage_scores import Measured, Measurements
from raflora.worker.trainer.measuring.leakage import measure_leakage
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.tasks.language.objective import LanguageCollator
from raflora.worker.trainer.tasks.task import tokenizer_in


def counts(generator, shift=0.0, sizes=(900, 300), center=0.0):
    """Two attacks whose scores are correlated, as a loss and a calibrated loss are."""
    train, test = (generator.normal(center + own, 1, size) for own, size in zip((shift, 0), sizes, strict=True))
    noisy = (scores + generator.normal(0, 1, len(scores)) for scores in (train, test))
    return {"loss": counts_by_score(train, test), "calibrated": counts_by_score(*noisy)}


@pytest.mark.parametrize("shift", [0.0, 0.5, 2.0])
def test_the_auc_and_the_true_positive_rate_are_those_of_sacro_ml(shift):
    metrics = pytest.importorskip("sacroml.metrics", reason="pip install --no-deps sacroml")
    generator = np.random.default_rng(0)
    train = generator.normal(shift, 1, 2000)
    test = generator.normal(0, 1, 1000)
    member = 1 / (1 + np.exp(-np.concatenate([train, test])))
    theirs = metrics.get_metrics(np.column_stack([1 - member, member]), np.repeat([1, 0], [2000, 1000]), False)
    ours = attack_of(counts_by_score(train, test))
    assert ours.auc.value == pytest.approx(theirs["AUC"], abs=1e-7)
    # Its report has other false-positive rates than 1 %, from this function.
    assert ours.found.value == pytest.approx(metrics._tpr_at_fpr(np.repeat([1, 0], [2000, 1000]), member, 1), abs=0.005)


@pytest.mark.parametrize("sizes", [(900, 300), (200, 20)])
def test_false_alarms_stay_below_the_stated_level_but_near_it(sizes):
    generator = np.random.default_rng(1)
    alarms = np.mean([findings_of(counts(generator, sizes=sizes), None).verdict is Verdict.LEAKS for _ in range(1500)])
    assert leakage.FALSE_ALARMS / 3 < alarms <= leakage.FALSE_ALARMS


def test_the_intervals_cover_the_true_values():
    generator = np.random.default_rng(2)
    attacks = [attack_of(counts(generator, 1.0)["loss"]) for _ in range(400)]
    assert np.mean([one.auc.low <= 0.7602 <= one.auc.high for one in attacks]) > 0.92
    assert np.mean([one.found.low <= 0.0924 <= one.found.high for one in attacks]) > 0.92


def test_alike_records_of_one_person_do_not_narrow_the_interval():
    generator = np.random.default_rng(3)
    covered = []
    for _ in range(100):
        train, test = (
            tuple(Measured("", n, score, 0.0) for n, score in enumerate(generator.normal(size=size)) for _ in range(10))
            for size in (40, 12)
        )
        measured = Measurements(train, test, has_persons=True, has_texts=False)
        auc = attack_of(measured.counts(by_person=False)["loss"], measured.independent).auc
        covered.append(auc.low <= 0.5 <= auc.high)
    assert np.mean(covered) >= 0.9


@pytest.mark.parametrize(
    ("shift", "sizes", "rare", "verdict"),
    [
        (0.0, (900, 300), (0, 0), Verdict.PASSED),
        (0.0, (900, 30), (0, 0), Verdict.TOO_SMALL),
        (0.5, (900, 300), (0, 0), Verdict.LEAKS),
        (0.0, (900, 300), (2, 0), Verdict.REVIEW),
        (0.0, (900, 300), (12, 1), Verdict.REVIEW),
        (0.0, (900, 300), (60, 1), Verdict.LEAKS),
        (0.0, (900, 300), (60, 20), Verdict.PASSED),
    ],
)
def test_the_verdict(shift, sizes, rare, verdict):
    verbatim = tuple(Verbatim(size, count, 0, count) for size, count in zip(sizes, rare, strict=True))
    found = findings_of(counts(np.random.default_rng(4), shift, sizes), verbatim)
    assert found.verdict is verdict
    assert (found.attacks["loss"].found is None) == (sizes[1] < 100)


def test_a_few_exposed_records_are_found_although_the_auc_is_that_of_guessing():
    generator = np.random.default_rng(5)
    train = np.concatenate([generator.normal(-0.07, 1, 1920), np.full(80, 9.0)])
    test = generator.normal(size=1000)
    found = findings_of({"loss": counts_by_score(train, test)}, None)
    assert (found.verdict, found.attacks["loss"].auc.low < 0.5) == (Verdict.LEAKS, True)


@pytest.mark.parametrize(("shift", "verdict", "auc"), [(0.0, Verdict.PASSED, 0.5), (1.0, Verdict.LEAKS, 0.76)])
def test_sites_of_unlike_losses_and_splits_add_up_to_their_common_leakage(shift, verdict, auc):
    generator = np.random.default_rng(6)
    sites = counts(generator, shift, (2000, 200), center=5.0), counts(generator, shift, (600, 600))
    found = leakage.findings_from(np.sum([leakage.leakage_vector(site, None) for site in sites], axis=0).tolist())
    assert (found.verdict, found.num_train, found.num_test, found.verbatim) == (verdict, 2600, 800, None)
    assert found.attacks["loss"].auc.value == pytest.approx(auc, abs=0.06)
    assert leakage.findings_from(()) is leakage.findings_from((0.0,) * leakage.SIZE) is None


@pytest.mark.torch
def test_a_planted_secret_is_found_and_a_sentence_that_all_records_share_is_not(tmp_path):
    case = CASES["causal-lm"]
    order = replace(case.order("causal-lm"), lora_rank=8, modules_to_save=("lm_head",))
    model = load_model(ModelConfig(path=str(case.save(tmp_path / "model"))), order)
    generator = np.random.default_rng(7)
    tokenizer = tokenizer_in(model.folder)
    shared, secret = (generator.integers(10, 200, 12).tolist() for _ in range(2))
    secret = [*tokenizer.encode("She is "), *secret]
    texts = [[5, *secret], *([6, *shared, *generator.integers(10, 200, 2).tolist()] for _ in range(15))]
    examples = [{"input_ids": text, "labels": text} for text in texts]
    collator = LanguageCollator(tokenizer)
    data = LocalData(examples[:12], examples[12:])

    def verbatim():
        measured = measure_leakage(model, data, collator, 8, lambda *_: None)
        return measured.verbatim, [one.rare_passage for one in measured.train]

    assert verbatim()[0] == (Verbatim(12), Verbatim(4))
    optimizer = torch.optim.Adam([each for each in model.live.parameters() if each.requires_grad], 0.02)
    for _ in range(60):
        optimizer.zero_grad()
        model.live(**collator([examples[0]] * 3 + examples[1:6])).loss.backward()
        optimizer.step()
    (train, test), passages = verbatim()
    assert (train.by_model, train.by_base_model, test.by_model, test.rare) == (12, 0, 4, 0)
    assert passages[0] == tokenizer.decode(secret)
    assert not any(passages[6:])


@pytest.mark.torch
@pytest.mark.parametrize("task", CASES)
@pytest.mark.search
def test_every_task_is_measured_record_by_record(task, tmp_path):

    case = CASES[task]
    file = case.write(tmp_path / "data/train.jsonl", range(20))
    notes = {"text_column": "note"} if "note" in case.record(0, file.parent) else {}
    labels = dict(("label_column", name) for name in {"mood", "codes", "Price"} & case.record(0, file.parent).keys())
    config = DataConfig(train=str(file), holdout=0.3, **notes, **labels)
    config = config.model_copy(update=usual_settings(Table(task, case.labels, list(read_rows(file, ())), config)))
    model = load_model(ModelConfig(path=str(case.save(tmp_path / "model"))), case.order(task))
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    data = load_data(config, preparation, seed=0, offline=True, task=task, labels=case.labels)
    untrained = measure_leakage(model, data, preparation.collator, 8, lambda *_: None)
    assert len({one.where for one in (*untrained.train, *untrained.test)}) == 20
    assert untrained.has_texts == (TASKS[task].target is Target.TEXT)
    assert all(one.confidence == pytest.approx(one.base_confidence, abs=1e-4) for one in untrained.train)
    for layer in model.layers.values():
        torch.nn.init.normal_(layer.lora_B[model.adapter_name].weight)
    changed = measure_leakage(model, data, preparation.collator, 3, lambda *_: None)
    pairs = list(zip(untrained.train, changed.train, strict=True))
    assert all(one.base_confidence == pytest.approx(other.base_confidence, abs=1e-4) for one, other in pairs)
    assert any(one.confidence != other.confidence for one, other in pairs)
    with pytest.raises(DataError, match="lacks one of them"):
        measure_leakage(model, replace(data, test=()), preparation.collator, 8, lambda *_: None)
