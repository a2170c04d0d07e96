"""How a group of processes shares one frozen base model, and what else a launch file settles: data only."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, model_validator


@dataclass(frozen=True)
class Wrap:
    """Which modules of the base are gathered at once; what is in none of them is gathered for the whole pass."""

    policy: Literal["layers", "classes", "size", "whole"] = "layers"  # layers: members of the lists with adapted layers
    classes: tuple[str, ...] = ()  # of modules; none: those that the model itself says must not be split
    min_num_params: int = 0  # for size: what a module must hold that no smaller unit inside it does


@dataclass(frozen=True)
class FullyShard:
    """The base divided by PyTorch's `fully_shard`."""

    wrap: Wrap = Wrap()
    reshards: bool = True  # after the forward pass; if not, weights stay gathered until the backward pass is over
    offloads: bool = False  # parts lie in main memory
    machines: int = 1  # each keeps the whole base among its own processes
    kept_whole: str = ""  # a pattern of modules' names that are not divided


@dataclass(frozen=True)
class Zero3:
    """The base divided by DeepSpeed: sections of its own file, handed on as they are but for "auto"."""

    zero_optimization: Mapping[str, Any] = field(default_factory=dict)
    aio: Mapping[str, Any] = field(default_factory=dict)
    file: str = field(default="", compare=False)  # where they stand, for what DeepSpeed may say of them


@dataclass(frozen=True)
class Asked:
    """What a site's launch file asks of a group."""

    sharding: FullyShard | Zero3 | None = None  # None: the whole base in each process
    processes: int = 1  # that share a batch; 1 also where only the launcher knows
    zero_stage: int = 0  # of DeepSpeed; 1 and 2 divide what belongs to the optimizer
    offloads_optimizer: bool = False
    dtype: str = ""  # of model.dtype's words; empty: not said
    gradient_checkpointing: bool = False
    batch_size: int | None = None  # what fits one process at once
    federations: Mapping[str, Any] = field(default_factory=dict)  # what the file says and the federation decides
    unused: tuple[str, ...] = ()  # keys without an effect here
    unknown: tuple[str, ...] = ()


class Said(BaseModel):
    """What is null is not said, and keys without a field are kept, to be told."""

    model_config = ConfigDict(frozen=True, extra="allow")

    @model_validator(mode="before")
    @classmethod
    def _without_null(cls, content: Any) -> Any:
        is_section = isinstance(content, dict)
        return {str(key): value for key, value in content.items() if value is not None} if is_section else content

    @property
    def others(self) -> dict[str, Any]:
        """The keys without a field."""
        return self.model_extra or {}
