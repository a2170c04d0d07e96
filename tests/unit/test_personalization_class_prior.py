"""Personalization by class prior, and personalization of an adapter whose head is computed in closed form."""

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy_site import CLASSES, FEATURES, SPEC, NumpyWork, material_on, run_plan

from raflora.common.lora.adapter import Adapter, AdapterSpec, TensorShape, initial_adapter
from raflora.common.lora.head_statistics import HeadStatistics, OutputLayer, implied_shares
from raflora.common.lora.training_plan import TrainingPlan
from raflora.coordinator.aggregation.closed_form_head import with_closed_form_head
from raflora.coordinator.federation.head import Head
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.local_work import ExampleScores, LocalTask, LocalUpdate
from raflora.simulation.data.population import make_population
from raflora.simulation.engine.driver import Setup
from raflora.simulation.engine.federation import initialize_federation, publish_next
from raflora.simulation.engine.personalization import FinishedFederation, gains_of
from raflora.simulation.engine.run import coordinator_config
from raflora.simulation.results import GainRow, header_of, read_rows
from raflora.worker.agent.personalization.class_prior import MAX_SHIFT, with_class_prior
from raflora.worker.agent.personalization.history import WORK, Federation, read_history
from raflora.worker.agent.personalization.pipeline import last_gain
from raflora.worker.agent.personalization.recipe import Stage, local_only
from raflora.worker.agent.personalization.selection import Personalization
from raflora.worker.trainer_protocol import Load, ModelOrder

HEAD = AdapterSpec(SPEC.modules, (TensorShape("head.bias", (3,)), TensorShape("head.weight", (3, 6))))
PLAN = TrainingPlan(0.1, 10, 0.0, 4, 0.0, 1.0, 0, 7)


def closed_form(counts: Sequence[int]) -> Adapter:
    """Compute the head of three Gaussian classes with these numbers of records."""
    one_hot = np.repeat(np.eye(3), counts, axis=0)
    features = 2 * one_hot @ np.eye(3, 6) + np.random.default_rng(0).standard_normal((len(one_hot), 6))
    statistics = HeadStatistics(one_hot.sum(axis=0), one_hot.T @ features, features.T @ features)
    adapter = with_closed_form_head(initial_adapter(HEAD, 2, 0), OutputLayer("head", 3, 6, has_bias=True), statistics)
    assert adapter is not None
    return adapter


def shift_of(adapter: Adapter, counts: Sequence[int], *, is_closed_form: bool = True) -> Any:
    shifted = with_class_prior(adapter, HEAD, counts, has_closed_form_head=is_closed_form)
    assert shifted is not None
    assert shifted.tensors["head.weight"] is adapter.tensors["head.weight"]
    return shifted.tensors["head.bias"] - adapter.tensors["head.bias"]


def test_a_closed_form_head_implies_the_overall_class_shares() -> None:
    weight = closed_form((700, 280, 20)).tensors["head.weight"]
    assert implied_shares(weight.astype(float)) == pytest.approx([0.7, 0.28, 0.02], rel=1e-3)


def test_the_shift_is_the_log_of_the_sites_share_over_the_overall_share() -> None:
    adapter = closed_form((700, 200, 100))
    assert shift_of(adapter, (70, 20, 10)) == pytest.approx([0, 0, 0], abs=1e-3)
    assert shift_of(adapter, (350, 200, 450)) == pytest.approx(np.log([0.5, 1, 4.5]), abs=1e-3)
    assert shift_of(adapter, (500, 250, 250), is_closed_form=False) == pytest.approx(
        np.log([1.5, 0.75, 0.75]), abs=1e-3
    )


def test_the_shift_is_bounded_for_classes_that_the_site_or_the_head_lacks() -> None:
    assert shift_of(closed_form((500, 500, 0)), (0, 5000, 5000)) == pytest.approx([-MAX_SHIFT, 0, MAX_SHIFT], abs=0.01)


def test_there_is_no_class_prior_without_classes_an_output_layer_or_its_bias() -> None:
    adapter = closed_form((9, 9, 9))
    for spec, counts in ((HEAD, ()), (SPEC, (1, 2, 3)), (AdapterSpec(SPEC.modules, HEAD.tensors[1:]), (1, 2, 3))):
        assert with_class_prior(adapter, spec, counts, has_closed_form_head=True) is None


def test_the_local_only_baseline_trains_its_head_without_muon() -> None:
    assert local_only(Stage(replace(PLAN, freezes_head=True, muon_step=0.05))) == Stage(PLAN)


class WithOutputLayer(NumpyWork):
    """NumpyWork whose bias belongs to an output layer. Its weight is a placeholder that implies equal shares."""

    spec = AdapterSpec(
        SPEC.modules, (TensorShape("head.bias", (CLASSES,)), TensorShape("head.weight", (CLASSES, FEATURES)))
    )

    def __init__(self) -> None:
        super().__init__()
        self.tasks: list[LocalTask] = []

    def train(self, task: LocalTask) -> LocalUpdate:
        self.tasks.append(task)
        update = super().train(replace(task, adapter=self._plain(task.adapter)))
        tensors = {
            "head.bias": update.adapter.tensors["bias"],
            "head.weight": np.zeros((CLASSES, FEATURES), np.float32),
        }
        return replace(update, adapter=Adapter(update.adapter.modules, tensors))

    def judge(self, adapter: Adapter, examples: Any, **options: Any) -> ExampleScores:
        return super().judge(self._plain(adapter), examples, **options)

    def _plain(self, adapter: Adapter) -> Adapter:
        return Adapter(adapter.modules, {"bias": adapter.tensors["head.bias"]})


def test_simulated_clients_try_the_class_prior_and_keep_a_closed_form_head_frozen() -> None:
    work = WithOutputLayer()
    run = run_plan(clients__count=4, clients__per_round=4, clients__alpha=0.3)
    clients = make_population(work.train_labels, None, run.experiment.clients, validation=0.3, test=0.3, seed=0)
    config = coordinator_config(run, material_on(work), clients)
    setup = Setup(Manifest.of(config, work.spec, work.base_model_digest), clients, work)
    checkpoint = publish_next(setup, initialize_federation(setup).checkpoint).checkpoint
    computed = replace(checkpoint, state=replace(checkpoint.state, head=Head(statistics_digest="sum")))
    work.tasks.clear()

    rows = gains_of(run.key, FinishedFederation(setup, computed, work.train_labels))

    assert [task.plan.freezes_head for task in work.tasks] == [False] * 8 + [True] * 4  # local-only, then fine-tuning
    assert sum(row.class_prior for row in rows) > sum(row.together for row in rows)
    for row in rows:
        assert row.home == (row.class_prior if row.personalization == "class-prior" else row.fine_tuned)


def test_the_history_of_release_0_4_0_keeps_its_core_matrix(tmp_path: Path) -> None:
    settings = json.dumps({"state_dir": str(tmp_path)})
    federation = Federation(Load(settings, ModelOrder("custom", (), (), (), 4, 7, False, 8)), "f" * 64, "float32", 8)
    (tmp_path / WORK).mkdir()
    stored = json.dumps({"federation": asdict(federation)}).replace("extra_core_rank", "core_beside")
    (tmp_path / WORK / "past.json").write_text(stored)
    assert read_history(tmp_path).federation == federation


def test_the_files_of_release_0_3_0_still_load(tmp_path: Path) -> None:
    plan = {name: value for name, value in asdict(PLAN).items() if name not in ("freezes_head", "muon_step")}
    federation = Federation(Load("{}", ModelOrder("custom", (), (), (), 4, 7)), "f" * 64, "float32", 4)
    for name, content in (
        (f"{WORK}/past.json", json.dumps({"federation": asdict(federation), "plans": {"1": plan}})),
        ("home/gain.json", '{"of": "a", "sentence": "", "kept": "home"}'),
        ("gains.csv", ",".join(header_of(GainRow)[:-3]) + "\nsame,arm,0.1,linear,0,ada,4,9,5,0.5,0.6,0.7,0.1,0.1,home"),
    ):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(content)
    past = read_history(tmp_path)
    gain = last_gain(tmp_path)
    (row,) = read_rows(tmp_path / "gains.csv", GainRow)
    assert past is not None
    assert (past.rounds, past.freezes_head) == ([PLAN], False)
    assert gain is not None
    assert gain.personalization is Personalization.FINE_TUNING
    assert (row.home, row.personalization, math.isnan(row.class_prior)) == (0.7, "fine-tuning", True)
