"""The interface of an aggregation method: a pure function of one module's factors, plus its requirements.

Each method is a small file in methods/, where `make_method` looks it up by name. This module knows nothing about
files, client names or rounds.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.certificate import NOTHING_DECOMPOSED, MergeCertificate
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.terms import Rule

Shrinkage = Literal["weight-floor", "sqrt-share", "share", "effective-owners"]


@dataclass(frozen=True)
class MergedModule:
    """The result of aggregating one module."""

    factors: Factors  # the next global factors, with the same rank as before; rank slices are taken from them
    singular_values: Matrix  # of lora_B @ lora_A, descending, [global_rank]
    energy_lost: float  # the sum of the squared singular values removed by truncation
    # For methods that change the base model: effective factors of any rank that every client adds to its frozen weight.
    base_change: Factors | None = None
    certificate: MergeCertificate = NOTHING_DECOMPOSED  # the accuracy of the decomposition, if there was one


@dataclass(frozen=True)
class MethodOptions:
    """The name of a method and its settings. Settings of other methods must keep their defaults."""

    name: str
    shrinkage: Shrinkage = "weight-floor"  # raflora: how far an index moves towards its owners' mean
    weight_floor: float = 0.0  # raflora with "weight-floor": tau, the smallest share that moves an index fully
    kappa: float = 1.0  # raflora with "effective-owners": n_eff / (n_eff + kappa)
    energy_threshold: float = 0.99  # florist: the share of the energy that the shared rank keeps
    prune_share: float = 0.0  # hetlora: gamma, the share of its rank that a client may shrink to; 0: no pruning
    prune_penalty: float = 0.0  # hetlora: the weight of the loss term on the directions that pruning would remove


# Arguments: the previous global factors, the clients' effective factors (scaling folded in) and their num_examples.
type Merge = Callable[[Factors, Sequence[Factors], Sequence[int]], MergedModule]


@dataclass(frozen=True)
class Method:
    """An aggregation method with its settings applied."""

    name: str
    merge: Merge
    freezes_lora_A: bool = False  # clients train only lora_B
    trains_core: bool = False  # clients train a core matrix instead of LoRA factors, and `merge` is never called
    averages_changes: bool = False  # averages changes per rank index, so an index that clients freeze is preserved
    service_refusal: str = ""  # the message that explains why a coordinator cannot run the method; empty if it can
    rule: Rule | None = None  # if given, a round uses it in place of `merge`
    reads_only_sums: bool = False  # the rule never reads single updates, so it works under secure aggregation


@dataclass(frozen=True)
class MethodFactory:
    """A method's constructor and the MethodOptions fields that the method accepts besides `name`."""

    name: str
    make: Callable[[MethodOptions], Method]
    settings: tuple[str, ...] = ()

    @classmethod
    def of(cls, method: Method) -> MethodFactory:
        """Return the factory of a method that has no settings."""
        return cls(method.name, lambda _: method)
