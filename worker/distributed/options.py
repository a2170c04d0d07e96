"""Data types for sharding the frozen base model across a process group, and for the other options in a launch file."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, model_validator


@dataclass(frozen=True)
class WrapPolicy:
    """The FSDP wrap policy: which modules are gathered as a unit. All others stay gathered for the whole pass."""

    policy: Literal["layers", "classes", "size", "whole"] = "layers"  # layers: items of the lists with adapted layers
    classes: tuple[str, ...] = ()  # module class names; empty: the classes that the model declares must not be split
    min_num_params: int = 0  # for "size": minimum parameters of a unit, excluding those in nested units


@dataclass(frozen=True)
class FullyShard:
    """Sharding of the base model with PyTorch's `fully_shard` (FSDP)."""

    wrap: WrapPolicy = WrapPolicy()
    reshards: bool = True  # reshard after the forward pass; otherwise weights stay gathered through the backward pass
    offloads: bool = False  # offload the shards to CPU memory
    machines: int = 1  # each machine shards a full copy of the base model across its own processes
    kept_whole: str = ""  # pattern for the names of modules that are not sharded


@dataclass(frozen=True)
class Zero3:
    """Sharding of the base model with DeepSpeed ZeRO-3. The sections are passed on unchanged, except for "auto"."""

    zero_optimization: Mapping[str, Any] = field(default_factory=dict)
    aio: Mapping[str, Any] = field(default_factory=dict)
    file: str = field(default="", compare=False)  # the source file, for DeepSpeed's error messages


@dataclass(frozen=True)
class LaunchOptions:
    """The process group options that a site's launch file specifies."""

    sharding: FullyShard | Zero3 | None = None  # None: each process holds the full base model
    processes: int = 1  # data-parallel processes; also 1 if only the launcher knows the number
    zero_stage: int = 0  # DeepSpeed ZeRO stage; stages 1 and 2 shard only the optimizer's data
    offloads_optimizer: bool = False
    dtype: str = ""  # a value of model.dtype; empty: not specified
    gradient_checkpointing: bool = False
    batch_size: int | None = None  # micro-batch size per process
    federations: Mapping[str, Any] = field(default_factory=dict)  # settings in the file that the federation overrides
    unused: tuple[str, ...] = ()  # known keys that have no effect here
    unknown: tuple[str, ...] = ()


class ExternalSection(BaseModel):
    """A section of another tool's settings file. Null counts as unset, and unknown keys are kept for reporting."""

    model_config = ConfigDict(frozen=True, extra="allow")

    @model_validator(mode="before")
    @classmethod
    def _without_null(cls, content: Any) -> Any:
        is_section = isinstance(content, dict)
        return {str(key): value for key, value in content.items() if value is not None} if is_section else content

    @property
    def others(self) -> dict[str, Any]:
        """The keys that have no declared field."""
        return self.model_extra or {}
