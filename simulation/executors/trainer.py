"""Who trains for others: what it is told and what it answers, as plain frozen data, and the process's part of it.

It keeps the base model loaded from one order to the next, and nothing else: an order may go to any of them. torch is
imported with the first model.
"""

import sys
import tempfile
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, TypeAlias

from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import Adapter, AdapterSpec
from raflora.common.lora.remainder import Remainder
from raflora.common.version import software_version
from raflora.coordinator.aggregation.round import blas
from raflora.coordinator.config import BaseModelConfig
from raflora.simulation.clients.local_work import BaseChange, EvaluationSet, LocalTask
from raflora.simulation.data.contents import Contents
from raflora.simulation.data.feature_files import Told
from raflora.simulation.data.partition import Indices
from raflora.simulation.executors.inputs import Input, Missing, lay_down, with_inputs
from raflora.simulation.executors.materials import Materials, RunPlace, material_of, sentence_of
from raflora.simulation.experiment import ExperimentConfig


class OrderRefused(RafloraError):
    """A trainer could not carry an order out; what it says is why."""

    reason = "order_refused"


@dataclass(frozen=True)
class Hello:
    """Are you there? Answered with the version of raflora."""


@dataclass(frozen=True)
class Load:
    """Have this model and data at hand. Answered with Loaded, or with Missing if files must be laid down before."""

    experiment: ExperimentConfig
    inputs: tuple[Input, ...] = ()  # the files that it names, for who may not have them

    @cached_property
    def material(self) -> str:
        """Alike for whatever can use the same model and data."""
        return material_of(self.experiment)

    @property
    def rank(self) -> int:
        """Up to which the model is loaded."""
        return max(self.experiment.clients.ranks)


@dataclass(frozen=True)
class LayDown:
    """Some files of an input that was missing."""

    input: Input
    contents: Mapping[str, bytes]


@dataclass(frozen=True)
class PutBase:
    """The frozen weights are the original ones plus this."""

    change: BaseChange


@dataclass(frozen=True)
class Evaluate:
    """Answered with a LocalEvaluation."""

    adapter: Adapter
    examples: EvaluationSet
    scaling: float
    remainder: Remainder


@dataclass(frozen=True)
class Judge:
    """Answered with a Judged."""

    adapter: Adapter
    examples: Indices
    scaling: float
    remainder: Remainder


@dataclass(frozen=True)
class Run:
    """A part of a round's merge. Answered with the results, in their order."""

    function: Callable[[Any], Any]
    each: Sequence[Any]


# A LocalTask is answered with a LocalUpdate.
Order: TypeAlias = Hello | Load | LayDown | PutBase | LocalTask | Evaluate | Judge | Run


@dataclass(frozen=True)
class Loaded:
    """What a run has to know of model and data; the examples themselves stay with the trainers."""

    model: BaseModelConfig
    target_modules: tuple[str, ...]
    modules_to_save: tuple[str, ...]
    train_labels: Sequence[int]
    train_groups: Sequence[str] | None
    contents: Contents
    spec: AdapterSpec
    base_model_digest: str


class Trainer:
    """One process's part. Answers an error as a value, so that it costs one order."""

    def __init__(self, place: RunPlace, encoded: Told = lambda *_: None) -> None:
        self._shelf = Path.home() / ".cache" / "raflora"  # of a node that has not the first machine's files
        if not place.folder.is_dir():
            own = Path(tempfile.mkdtemp(prefix="raflora-"))
            place = RunPlace(own, own, self._shelf / "texts")
        self._materials = Materials(place, encoded)
        self._work: Any = None  # the model that was loaded last

    def carry_out(self, order: Order) -> Any:
        """The answer, or the error that the order came to."""
        try:
            return self._answer(order)
        except RafloraError as error:
            return error
        except Exception as error:  # a defect that one client's data brings out must not cost the others
            traceback.print_exc(file=sys.stderr)
            sys.stderr.flush()
            return OrderRefused(sentence_of(error))

    def _answer(self, order: Order) -> Any:
        match order:
            case Hello():
                return software_version()
            case Load():
                return self._loaded(order)
            case LayDown():
                return lay_down(order.input, order.contents, self._shelf)
            case PutBase():
                return self._work.put_base(order.change)
            case LocalTask():
                return self._work.train(order)
            case Evaluate():
                beside = {"remainder": order.remainder} if order.remainder else {}  # that not every LocalWork knows
                return self._work.evaluate(order.adapter, order.examples, scaling=order.scaling, **beside)
            case Judge():
                return self._work.judge(order.adapter, order.examples, scaling=order.scaling, remainder=order.remainder)
            case Run():
                with blas().limit(limits=1):
                    return [order.function(given) for given in order.each]

    def _loaded(self, order: Load) -> Loaded | Missing:
        experiment, found = order.experiment, with_inputs(order.experiment, order.inputs, self._shelf)
        if isinstance(found, Missing):
            return found
        prepared, self._work = self._materials.prepared(experiment, found), self._materials.work(experiment, found)
        from raflora.simulation.engine.play import base_model_of  # noqa: PLC0415 - torch, which the materials have loaded

        return Loaded(
            model=base_model_of(experiment, prepared),
            target_modules=prepared.target_modules,
            modules_to_save=prepared.modules_to_save,
            train_labels=prepared.train_labels.tolist(),
            train_groups=prepared.train_groups,
            contents=prepared.contents,
            spec=self._work.spec,
            base_model_digest=self._work.base_model_digest,
        )
