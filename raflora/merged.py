"""The result of `raflora.merge`: an adapter that can be saved, truncated and loaded, and a report on its ranks."""

from dataclasses import dataclass, field, replace
from os import PathLike
from pathlib import Path
from typing import Any, Literal

from safetensors.numpy import save

from raflora.common.errors import ConfigError, InvalidRequest
from raflora.common.lora.adapter import Adapter, MixedRankAdapter, slice_adapter
from raflora.worker.adapter_files.model_record import RECORD_FILE, ModelRecord, write_origin
from raflora.worker.adapter_files.peft_adapters import PeftAdapter, config_of_result, scaling_of
from raflora.worker.adapter_files.peft_format import (
    CHAT_TEMPLATE_FILE,
    CONFIG_FILE,
    WEIGHTS_FILE,
    to_state,
    write_files,
)


@dataclass(frozen=True)
class Partition:
    """A range of rank indices that is covered by the same input adapters.

    Attributes:
        low: First rank index of the range, counted from 0.
        high: End of the range (exclusive).
        energy_share: Fraction of the merged adapter's energy that lies in the range.
        owners: Names of the input adapters whose rank covers the whole range.
    """

    low: int
    high: int
    energy_share: float
    owners: tuple[str, ...]


@dataclass(frozen=True)
class MergeReport:
    """How the energy of a merged adapter is distributed over its ranks. `print(report)` shows a table.

    Energy is the sum of the squared singular values of the weight updates, over all layers. The report describes the
    adapter before it is truncated by `merge(rank=...)` or `MergedAdapter.at_rank`.

    Attributes:
        partitions: The rank partitions in ascending order. Each has the fields `low` (inclusive) and `high`
            (exclusive) for its rank indices, `energy_share`, and `owners`, the names of the adapters that cover it.
        effective_rank: The exponential of the entropy of the singular values, that is, the number of equally strong
            directions that the merged adapter is equivalent to.
        rank_99: The smallest rank that holds 99% of the energy.
        energy_lost: Fraction of the merged update's energy that did not fit into the largest rank.

    Examples:
        The adapter of clinic A has rank 8, and that of clinic B has rank 4:

        >>> report = raflora.merge({"clinic-a/adapter": 1200, "clinic-b/adapter": 300}).report
        >>> for partition in report.partitions:
        ...     print(partition.low, partition.high, partition.owners)
        0 4 ('clinic-a/adapter', 'clinic-b/adapter')
        4 8 ('clinic-a/adapter',)
    """

    partitions: tuple[Partition, ...]
    effective_rank: float
    rank_99: int
    energy_lost: float

    def __str__(self) -> str:
        rows = [(f"{part.low + 1}-{part.high}", f"{part.energy_share:.1%}", part.owners) for part in self.partitions]
        # Directions above the largest input rank exist only in the sum of the adapters, so they have no owner.
        lines = [f"{ranks:>9}  {share:>7}  {', '.join(owners) or 'all together'}" for ranks, share, owners in rows]
        summary = f"effective rank {self.effective_rank:.1f}; 99 % of the energy within rank {self.rank_99}"
        return "\n".join((f"{'ranks':>9}  {'energy':>7}  owned by", *lines, summary))


@dataclass(frozen=True, eq=False, repr=False)
class MergedAdapter:
    """A LoRA adapter with the same rank in every layer, as returned by `raflora.merge`.

    Attributes:
        report: How the adapter's energy is distributed over its ranks.
        base_change: The update that the methods `"flora"` and `"fedex-lora"` add to the base model, as a separate
            adapter. `None` for all other methods.

    Examples:
        >>> merged = raflora.merge({"clinic-a/adapter": 1200, "clinic-b/adapter": 300})
        >>> merged.rank
        8
        >>> merged.save("merged-adapter")
    """

    report: MergeReport
    base_change: MergedAdapter | None
    _adapter: Adapter = field(kw_only=True)  # scaling folded in: lora_B @ lora_A is the weight update
    _origin: PeftAdapter = field(kw_only=True)  # one of the inputs; supplies the base model, task and modules_to_save
    _lora_alpha: float = field(kw_only=True)
    _use_rslora: bool = field(kw_only=True, default=False)
    _record: ModelRecord | None = field(kw_only=True, default=None)  # if an input is a federation's

    @property
    def rank(self) -> int:
        """The LoRA rank of every layer."""
        return self._adapter.rank

    @property
    def config(self) -> dict[str, Any]:
        """The adapter's PEFT configuration, as `save` writes it to `adapter_config.json`."""
        return config_of_result(
            self._origin, rank=self._adapter.rank, lora_alpha=self._lora_alpha, use_rslora=self._use_rslora
        )

    def at_rank(self, rank: int, *, lora_alpha: float | None = None, use_rslora: bool = False) -> MergedAdapter:
        """Return a copy of the adapter that is truncated to its first `rank` directions.

        The weights are rescaled for `lora_alpha` and `use_rslora`, so the model's output does not depend on either.

        Args:
            rank: Number of directions to keep, from 1 to the adapter's rank.
            lora_alpha: The `lora_alpha` in the `LoraConfig` of the model that will load the weights. Defaults to
                `rank`.
            use_rslora: Whether that model uses rank-stabilized scaling, `lora_alpha / sqrt(rank)`.

        Returns:
            The truncated adapter.

        Raises:
            WrongRank: If `rank` is less than 1 or greater than the adapter's rank.
            InvalidRequest: If `lora_alpha` is not a positive, finite number.

        Examples:
            >>> merged = raflora.merge({"clinic-a/adapter": 1200, "clinic-b/adapter": 300})
            >>> small = merged.at_rank(4, lora_alpha=16)
            >>> small.config["r"], small.config["lora_alpha"]
            (4, 16)
        """
        if lora_alpha is not None and not 0 < lora_alpha < float("inf"):
            raise InvalidRequest(f"lora_alpha {lora_alpha}: a number above 0 is expected")
        alpha = rank if lora_alpha is None else lora_alpha
        truncated = slice_adapter(self._adapter, rank, scaling=1.0)
        return replace(self, _adapter=truncated, _lora_alpha=alpha, _use_rslora=use_rslora)

    def state_dict(self, framework: Literal["numpy", "torch"] = "numpy") -> dict[str, Any]:
        """Return the adapter's weights in float32, under PEFT's keys.

        Args:
            framework: `"numpy"` for NumPy arrays, or `"torch"` for tensors that can be passed to
                `peft.set_peft_model_state_dict`.

        Returns:
            A mapping from parameter names to weights, scaled for the `lora_alpha` in `config`.

        Raises:
            InvalidRequest: If `framework` is neither `"numpy"` nor `"torch"`.

        Examples:
            Load the merged weights into `base_model`, the model on which the adapters were trained:

            >>> from peft import LoraConfig, get_peft_model, set_peft_model_state_dict
            >>> merged = raflora.merge({"clinic-a/adapter": 1200, "clinic-b/adapter": 300})
            >>> model = get_peft_model(base_model, LoraConfig(**merged.config))
            >>> set_peft_model_state_dict(model, merged.state_dict("torch")).unexpected_keys
            []
        """
        if framework == "numpy":
            return dict(to_state(self._scaled()))
        if framework != "torch":
            raise InvalidRequest(f"state_dict: framework {framework!r}; 'numpy' or 'torch' is expected")
        from safetensors.torch import load  # noqa: PLC0415 - imports torch, which only this branch needs

        return dict(load(save(to_state(self._scaled()))))

    def save(self, folder: str | PathLike[str], *, overwrite: bool = False) -> None:
        """Save the adapter as a standard PEFT folder.

        Args:
            folder: Where to write `adapter_model.safetensors` and `adapter_config.json`. The folder is created if
                necessary. If an input was exported from a federation, `raflora.json` records its accepted findings.
            overwrite: Whether to replace an adapter that the folder already holds.

        Raises:
            ConfigError: If the folder holds an adapter and `overwrite` is false.
            TooBusy: If the disk is full or too many files are open.
            StorageFailed: If the disk fails to store a file.
            OSError: If the folder cannot be created or is not writable.

        Examples:
            Save the adapter and load it onto `base_model`, the model on which the adapters were trained:

            >>> from peft import PeftModel
            >>> merged = raflora.merge({"clinic-a/adapter": 1200, "clinic-b/adapter": 300})
            >>> merged.save("adapter", overwrite=True)
            >>> model = PeftModel.from_pretrained(base_model, "adapter")
        """
        path = Path(folder)
        if not overwrite and any((path / name).exists() for name in (WEIGHTS_FILE, CONFIG_FILE, RECORD_FILE)):
            raise ConfigError(f"{path}: already holds an adapter; choose another folder, or pass overwrite=True")
        is_export = (path / RECORD_FILE).exists()
        if self._record:  # before the weights, which must never lie there without their findings
            write_origin(path, replace(self._record, rank=self.rank, global_rank=self.rank))
        write_files(path, self._scaled(), self.config)
        if is_export and not (self._record and self._record.chat_template):
            (path / CHAT_TEMPLATE_FILE).unlink(missing_ok=True)
        if is_export and not self._record:
            (path / RECORD_FILE).unlink()

    def as_input(self, name: str) -> PeftAdapter:
        """Convert the adapter to the input format that `raflora.merge` uses internally.

        `raflora.merge` calls this method itself when it is given a `MergedAdapter`.

        Args:
            name: The adapter's name in error messages and in the report.

        Returns:
            The adapter's name, factors and configuration.

        Examples:
            >>> merged = raflora.merge({"clinic-a/adapter": 1200, "clinic-b/adapter": 300})
            >>> merged.as_input("round-1").name
            'round-1'
        """
        return PeftAdapter(name, MixedRankAdapter(self._adapter.modules, self._adapter.tensors), self.config)

    def _scaled(self) -> Adapter:
        scaling = scaling_of(rank=self._adapter.rank, lora_alpha=self._lora_alpha, use_rslora=self._use_rslora)
        return slice_adapter(self._adapter, self._adapter.rank, scaling=scaling)

    def __repr__(self) -> str:
        layers = len(self._adapter.modules)
        return f"MergedAdapter(rank={self.rank}, layers={layers}, lora_alpha={self._lora_alpha:g})"
