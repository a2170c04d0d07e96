"""What `raflora.merge` gives back: an adapter to save, to cut and to load, and the report on its ranks."""

from dataclasses import dataclass, field, replace
from os import PathLike
from pathlib import Path
from typing import Any, Literal

from safetensors.numpy import save

from raflora.common.errors import InvalidRequest
from raflora.common.lora.adapter import Adapter, UnevenAdapter, slice_adapter
from raflora.worker.peft_adapters import PeftAdapter, config_of_result, scaling_of
from raflora.worker.peft_format import to_state, write_files


@dataclass(frozen=True)
class Partition:
    """The directions from `low` (inclusive) to `high` (exclusive), which the same adapters have."""

    low: int
    high: int
    energy_share: float  # of all that the merged adapter does
    owners: tuple[str, ...]  # the adapters that have all of these directions


@dataclass(frozen=True)
class MergeReport:
    """What merging did to the ranks; `print(report)` shows a table."""

    partitions: tuple[Partition, ...]
    effective_rank: float  # as how many equally strong directions the merged adapter counts
    rank_99: int  # the least rank that holds 99 % of the energy
    energy_lost: float  # share of the merged update that the largest rank could not hold

    def __str__(self) -> str:
        rows = [(f"{part.low + 1}-{part.high}", f"{part.energy_share:.1%}", part.owners) for part in self.partitions]
        # Beyond the largest rank of all lies what only their sum has.
        lines = [f"{ranks:>9}  {share:>7}  {', '.join(owners) or 'all together'}" for ranks, share, owners in rows]
        ends = f"effective rank {self.effective_rank:.1f}; 99 % of the energy within rank {self.rank_99}"
        return "\n".join((f"{'ranks':>9}  {'energy':>7}  owned by", *lines, ends))


@dataclass(frozen=True, eq=False, repr=False)
class MergedAdapter:
    """A LoRA adapter of one rank; made by `raflora.merge`."""

    report: MergeReport
    base_change: "MergedAdapter | None"
    """What the methods "flora" and "fedex-lora" add to the base model, as an adapter of its own; else None."""
    _adapter: Adapter = field(kw_only=True)  # effective: its lora_B lora_A is the update
    _origin: PeftAdapter = field(kw_only=True)  # one of those that were merged: base model, task, modules_to_save
    _lora_alpha: float = field(kw_only=True)
    _use_rslora: bool = field(kw_only=True, default=False)

    @property
    def rank(self) -> int:
        """Of every layer."""
        return self._adapter.rank

    @property
    def config(self) -> dict[str, Any]:
        """The settings that go with the numbers, as adapter_config.json has them."""
        return config_of_result(
            self._origin, rank=self._adapter.rank, lora_alpha=self._lora_alpha, use_rslora=self._use_rslora
        )

    def at_rank(self, rank: int, *, lora_alpha: float | None = None, use_rslora: bool = False) -> "MergedAdapter":
        """The first `rank` directions, for a model whose LoraConfig has this lora_alpha (by itself: the rank).

        Whatever lora_alpha is, the model computes the same. Raises WrongRank if there are fewer directions.
        """
        if lora_alpha is not None and not 0 < lora_alpha < float("inf"):
            raise InvalidRequest(f"lora_alpha {lora_alpha}: a number above 0 is expected")
        alpha = rank if lora_alpha is None else lora_alpha
        cut = slice_adapter(self._adapter, rank, scaling=1.0)
        return replace(self, _adapter=cut, _lora_alpha=alpha, _use_rslora=use_rslora)

    def state_dict(self, framework: Literal["numpy", "torch"] = "numpy") -> dict[str, Any]:
        """The numbers in float32 under PEFT's keys; torch's go into `peft.set_peft_model_state_dict(model, ...)`."""
        if framework == "numpy":
            return dict(to_state(self._scaled()))
        if framework != "torch":
            raise InvalidRequest(f"state_dict: framework {framework!r}; 'numpy' or 'torch' is expected")
        from safetensors.torch import load  # noqa: PLC0415 - torch is loaded for who asks for it

        return dict(load(save(to_state(self._scaled()))))

    def save(self, folder: "str | PathLike[str]") -> None:
        """Writes a folder that stock `PeftModel.from_pretrained(base, folder)` loads, in place of an older one."""
        write_files(Path(folder), self._scaled(), self.config)

    def as_input(self, name: str) -> PeftAdapter:
        """For the next merge, as `raflora.merge` reads everything."""
        return PeftAdapter(name, UnevenAdapter(self._adapter.modules, self._adapter.tensors), self.config)

    def _scaled(self) -> Adapter:
        scaling = scaling_of(rank=self._adapter.rank, lora_alpha=self._lora_alpha, use_rslora=self._use_rslora)
        return slice_adapter(self._adapter, self._adapter.rank, scaling=scaling)

    def __repr__(self) -> str:
        layers = len(self._adapter.modules)
        return f"MergedAdapter(rank={self.rank}, layers={layers}, lora_alpha={self._lora_alpha:g})"
