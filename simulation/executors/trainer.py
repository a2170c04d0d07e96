"""A pool's trainer, and its requests and responses as frozen dataclasses.

Between requests a trainer keeps only the loaded model and data, so any request can go to any trainer. torch is imported
when the first model is loaded.
"""

import sys
import tempfile
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import AdapterSpec
from raflora.common.settings import disable_native_jit
from raflora.common.system.threads import single_threaded_blas
from raflora.common.version import software_version
from raflora.simulation.clients.local_work import BaseChange, LocalTask, SumTask
from raflora.simulation.data.feature_files import EncodingCallback
from raflora.simulation.engine.run import ModelAndData
from raflora.simulation.executors.inputs import Input, MissingInputs, store_input, with_inputs
from raflora.simulation.executors.resources import ExperimentPaths, ResourceCache, describe_error, resource_key
from raflora.simulation.experiment import ExperimentConfig


class TrainerRequestFailed(RafloraError):
    """A trainer could not execute a request; the message gives the reason."""

    reason = "order_refused"


@dataclass(frozen=True)
class Hello:
    """A liveness check. The response is the trainer's version of raflora."""


@dataclass(frozen=True)
class WhichDevice:
    """A request for the type of device that "auto" selects in the trainer's process, such as "cuda" or "cpu"."""


@dataclass(frozen=True)
class Load:
    """A request to load a model and data. The response is Loaded, or Missing if files must be sent first."""

    experiment: ExperimentConfig
    inputs: tuple[Input, ...] = ()  # the experiment's files, for nodes that may lack them

    @cached_property
    def material(self) -> str:
        """A key that is equal for all requests with the same model and data."""
        return resource_key(self.experiment)

    @property
    def rank(self) -> int:
        """The largest rank for which the model is loaded."""
        return max(self.experiment.clients.ranks)


@dataclass(frozen=True)
class StoreFiles:
    """A request to store files of a missing input."""

    input: Input
    contents: Mapping[str, bytes]


@dataclass(frozen=True)
class PutBase:
    """A request to set the frozen weights to the original weights plus `change`."""

    change: BaseChange


@dataclass(frozen=True)
class CallWork:
    """A request to call a function with the trainer's LocalWork. The response is its result."""

    function: Callable[[Any], Any]


@dataclass(frozen=True)
class MapFunction:
    """A request to compute part of a round's aggregation. The response is the list of results, in order."""

    function: Callable[[Any], Any]
    each: Sequence[Any]


# The response to a LocalTask is a LocalUpdate, and to a SumTask its values.
type TrainerRequest = Hello | WhichDevice | Load | StoreFiles | PutBase | LocalTask | SumTask | CallWork | MapFunction


@dataclass(frozen=True)
class Loaded:
    """The description of the model and data that a run needs. The examples stay with the trainers."""

    described: ModelAndData
    spec: AdapterSpec
    base_model_digest: str


def automatic_device() -> str:
    """Return the type of device that "auto" selects in this process."""
    disable_native_jit()
    from raflora.worker.trainer.accelerator import automatic_kind  # noqa: PLC0415 - imports torch

    return automatic_kind()


class Trainer:
    """The request handler of a trainer process. It returns errors as values, so an error fails only one request."""

    def __init__(self, place: ExperimentPaths, encoded: EncodingCallback = lambda *_: None) -> None:
        self._cache_dir = Path.home() / ".cache" / "raflora"  # for a node that lacks the driver machine's files
        if not place.folder.is_dir():
            own = Path(tempfile.mkdtemp(prefix="raflora-"))
            place = ExperimentPaths(own, own, self._cache_dir / "texts")
        self._materials = ResourceCache(place, encoded)
        self._work: Any = None  # the most recently loaded model

    def carry_out(self, order: TrainerRequest) -> Any:
        """Execute a request and return its response or error."""
        try:
            return self._answer(order)
        except RafloraError as error:
            return error
        except Exception as error:  # a bug triggered by one client's data must not affect the others
            traceback.print_exc(file=sys.stderr)
            sys.stderr.flush()
            return TrainerRequestFailed(describe_error(error))

    def _answer(self, order: TrainerRequest) -> Any:
        match order:
            case Hello():
                return software_version()
            case WhichDevice():
                return automatic_device()
            case Load():
                return self._load(order)
            case StoreFiles():
                return store_input(order.input, order.contents, self._cache_dir)
            case PutBase():
                return self._work.put_base(order.change)
            case LocalTask():
                return self._work.train(order)
            case SumTask():
                return self._work.clipped_sum(order)
            case CallWork():
                return order.function(self._work)
            case MapFunction():
                with single_threaded_blas():
                    return [order.function(given) for given in order.each]

    def _load(self, order: Load) -> Loaded | MissingInputs:
        experiment = order.experiment
        found = with_inputs(order.experiment, order.inputs, self._cache_dir)
        if isinstance(found, MissingInputs):
            return found
        prepared = self._materials.prepared(experiment, found)
        self._work = self._materials.work(experiment, found)
        from raflora.simulation.engine.play import describe  # noqa: PLC0415 - imports torch, which is loaded by now

        return Loaded(describe(experiment, prepared), self._work.spec, self._work.base_model_digest)
