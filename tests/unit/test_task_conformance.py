"""What every task in the registry must do, from detecting its columns to predicting with its export."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from task_cases import CASES
from tiny_models import PLAN, random_adapter

from raflora.cli.prediction.writing import OutputColumns
from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.target_range import in_target_units
from raflora.common.reports.combined_metrics import combined_metrics
from raflora.common.tasks import CUSTOM, TASKS, Target
from raflora.common.telemetry.metric_names import GAIN_METRICS
from raflora.coordinator.tasks import default_loss_metric, labels_error
from raflora.worker.adapter_files.peft_format import write_peft_folder
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.columns.detection import detect_columns
from raflora.worker.data.loading import load_data
from raflora.worker.data.site.privacy_units import Units
from raflora.worker.prediction.model import ExportedModel
from raflora.worker.prediction.predictor import Inference
from raflora.worker.prediction.tally import ClassTally, TermTally
from raflora.worker.readers.reading import read_rows
from raflora.worker.trainer.dp.training import train_with_dp_sgd
from raflora.worker.trainer.dry_run import longest_example
from raflora.worker.trainer.measuring import evaluation
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, read_adapter, write_adapter
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import GENERATION, LOSS, EvaluationPlan, Privacy

pytestmark = [pytest.mark.torch, pytest.mark.search]
PACE = evaluation.EvaluationOptions(None, lambda *_: None)


@dataclass(frozen=True)
class Site:
    model: AdaptedModel
    tests: evaluation.TestData
    start: Adapter

    @property
    def plan(self) -> EvaluationPlan:
        return EvaluationPlan(GENERATION if TASKS[self.model.task.name].is_encoder_decoder else LOSS, max_new_tokens=4)

    def trained(self, how: Any = train, examples: Any = None, **options: Any) -> Adapter:
        write_adapter(self.model, self.start, scaling=1.0)
        options = {"collator": self.tests.preparation.collator, "report": PACE.report} | options
        how(self.model, examples or self.tests.data.train, replace(PLAN, batch_size=8), **options)
        return read_adapter(self.model)

    def metrics(self, part: slice = slice(None)) -> tuple[int, dict[str, float]]:
        examples = [self.tests.data.test[number] for number in range(len(self.tests.data.test))[part]]
        tests = replace(self.tests, data=replace(self.tests.data, test=examples, test_units=Units()))
        return evaluation.evaluate_by(self.plan, self.model, tests, PACE)


@pytest.fixture(scope="module", params=[name for name in TASKS if name != CUSTOM])
def loaded(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Site:
    task = request.param
    case = CASES[request.param]
    folder = tmp_path_factory.mktemp("task")
    file = case.write(folder / "data.jsonl", range(12))
    found = detect_columns(task, case.labels, list(read_rows(file, ())))
    longest = 64 if TASKS[task].is_vision_language else 16
    config = found.applied_to(DataConfig(train=str(file), test=str(file), max_length=longest))
    model = load_model(ModelConfig(path=str(case.save(folder / "model")), device="cpu"), case.order(task))
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    data = load_data(config, preparation, seed=0, offline=True, task=task, labels=case.labels)
    drawn = random_adapter(model.spec, 4)
    modules = {name: Factors(f.lora_A / 8, f.lora_B / 8) for name, f in drawn.modules.items()}
    start = Adapter(modules, {name: tensor / 4 for name, tensor in drawn.tensors.items()})
    return Site(model, evaluation.TestData(data, preparation, config, 0), start)


@pytest.fixture
def site(loaded: Site) -> Iterator[Site]:
    write_adapter(loaded.model, loaded.start, scaling=1.0)
    with torch.random.fork_rng(devices=[]):
        yield loaded


def flat(adapter: Adapter) -> Any:
    return np.concatenate([each.ravel() for f in adapter.modules.values() for each in (f.lora_A, f.lora_B)])


def test_the_description_matches_the_implementation(site: Site) -> None:
    task = site.model.task
    spec = TASKS[task.name]
    assert not labels_error(task.name, CASES[task.name].labels)
    assert bool(site.model.spec.tensors) == spec.has_head
    assert not any("lm_head" in module.name for module in site.model.spec.modules)
    assert default_loss_metric(task.name) in evaluation.evaluate_by(EvaluationPlan(), site.model, site.tests, PACE)[1]


def test_training_lowers_the_loss_whatever_the_micro_batch(site: Site) -> None:
    before = site.metrics()[1]["eval_loss"]
    whole = site.trained()
    parts = site.trained(options=TrainingOptions(memory_batch=2))
    assert site.metrics()[1]["eval_loss"] < before
    assert np.linalg.norm(flat(whole) - flat(parts)) < 0.02 * np.linalg.norm(flat(whole) - flat(site.start))


def test_dp_sgd_finds_each_records_own_gradient_and_learns(site: Site) -> None:
    before = site.metrics()[1]["eval_loss"]
    site.trained(train_with_dp_sgd, privacy=Privacy(noise=1e-6, clip=1.0, sampling_rate=1.0, steps=3))
    assert site.metrics()[1]["eval_loss"] < before


def test_the_probe_can_train_on_the_longest_example(site: Site) -> None:
    example = longest_example(site.model, 16, site.tests.preparation)
    assert not np.array_equal(flat(site.trained(examples=[example] * 8)), flat(site.start))


def test_the_metrics_of_two_sites_add_up_to_those_of_their_records(site: Site) -> None:
    spec = TASKS[site.model.task.name]
    parts = [site.metrics(slice(4)), site.metrics(slice(4, None))]
    (count, whole) = site.metrics()
    means = {name: sum(size * own[name] for size, own in parts) / count for name in parts[0][1]}
    by_token = {"eval_loss", "token_accuracy"} if spec.target in (Target.TEXT, Target.TAGS) else set()
    by_counts = {"f1", "precision", "recall"} if spec.target is Target.TAGS else set()
    for name in whole.keys() - by_token - by_counts:
        assert (means | combined_metrics(parts))[name] == pytest.approx(whole[name], rel=1e-4), name


def test_personalization_gets_a_score_for_each_record(site: Site) -> None:
    found = evaluation.outcomes_by(site.plan, site.model, site.tests, PACE)
    assert len(found.outcomes) == 12
    assert all(map(math.isfinite, found.outcomes))
    assert found.metric in GAIN_METRICS
    known = found.metrics | {"micro_f1": found.metrics.get("f1", 0), "word_accuracy": 1 - found.metrics.get("wer", 0)}
    assert np.mean(found.outcomes) == pytest.approx(known[found.metric], abs=1e-4)


def test_an_export_predicts_as_the_site_evaluates(site: Site, tmp_path: Path) -> None:
    model = site.model
    config = site.tests.config
    task = model.task.name
    case = CASES[model.task.name]
    adapter = in_target_units(site.start, task, case.labels)
    write_peft_folder(tmp_path, adapter, scaling=1.0, base_model="tiny", task=task, modules_to_save=case.head)
    exported = ExportedModel(ModelConfig(path=str(model.folder)), tmp_path, "", task, case.labels, case.head)
    inference = Inference(exported, config, batch_size=5, max_new_tokens=4)
    tally = inference.new_tally("exact")
    results = list(inference.run(inference.rows_in(Path(config.train)), tally))
    columns = OutputColumns(task, inference.labels, ())
    assert [len(columns.cells(1, *result)) for result in results] == [len(columns.names)] * 12
    expected = site.metrics()[1]
    if isinstance(tally, TermTally):
        assert tally.metrics() == pytest.approx({name: expected[name] for name in tally.metrics()}, rel=1e-3)
    if isinstance(tally, ClassTally) and (counts := tally.counts()):
        hits = sum(count for (true, predicted), count in counts.confusion.items() if true == predicted)
        found = 2 * hits / (hits + counts.total) if counts.of_label_sets else hits / counts.total
        assert found == pytest.approx(expected[TASKS[task].score])
