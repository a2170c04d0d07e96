"""The model of a probe, which is loaded and quantized once for all of its checkpointing and offloading settings."""

from dataclasses import replace

from raflora.worker.config import WorkerConfig
from raflora.worker.trainer.dry_run import DryRunSetup, check_offloading, load_dry_run_setup
from raflora.worker.trainer.model.adapter import change_offloading, offloaded_parts
from raflora.worker.trainer.model.base_model import can_offload, enable_checkpointing
from raflora.worker.trainer.out_of_memory import OutOfMemory, free_memory, load_within_memory
from raflora.worker.trainer_protocol import ModelOrder

_Weights = tuple[WorkerConfig, ModelOrder]  # a request, without what can be changed in a loaded model


class ProbedModel:
    """A cache of one model, which is changed in place where the next dry run allows that."""

    def __init__(self) -> None:
        self._setup: DryRunSetup | None = None
        self._weights: _Weights | None = None
        self._is_checkpointed = False
        self._offload = ""  # empty while its parts are being moved
        self._too_large: list[tuple[_Weights, bool, str]] = []  # with whether it was offloaded, and the message

    def setup_for(self, config: WorkerConfig, order: ModelOrder) -> DryRunSetup:
        """Return the model with these settings. Raises ModelError, SharedMemory or an out-of-memory error."""
        check_offloading(config.model)
        wanted = config.model
        weights = _with(config, offload="none", gradient_checkpointing=False), order
        setup = self._kept(config, weights) or self._load(config, weights)
        if wanted.gradient_checkpointing and not self._is_checkpointed:
            enable_checkpointing(setup.model.base, wanted, order.task)
            self._is_checkpointed = True
        if (offload := wanted.offload if wanted.offloads else "none") != self._offload:
            self._offload = ""
            change_offloading(setup.model, offloaded_parts(wanted, order, is_private=bool(setup.clip)))
            self._offload = offload
        return replace(setup, offloads=wanted.offloads)

    def _kept(self, config: WorkerConfig, weights: _Weights) -> DryRunSetup | None:
        if self._setup is None or weights != self._weights:
            return None
        if self._is_checkpointed and not config.model.gradient_checkpointing:
            return None
        return self._setup if not config.model.offloads or can_offload(self._setup.model.base) else None

    def _load(self, config: WorkerConfig, weights: _Weights) -> DryRunSetup:
        """An offloaded model begins at the last level, so that it stays loaded even if the wanted one does not fit."""
        order = weights[1]
        offloads = config.model.offloads
        for *failed, message in self._too_large:
            if failed == [weights, offloads]:
                raise OutOfMemory(message)
        self._setup = None
        free_memory()
        first = _with(config, offload="blocks") if offloads else config
        try:
            self._setup = load_within_memory(
                lambda: load_dry_run_setup(first, order), lora_rank=order.lora_rank, device=config.model.device
            )
        except OutOfMemory as error:
            self._too_large.append((weights, offloads, str(error)))
            raise
        self._weights = weights
        self._is_checkpointed = config.model.gradient_checkpointing
        self._offload = "blocks" if offloads else "none"
        return self._setup


def _with(config: WorkerConfig, **model: object) -> WorkerConfig:
    return config.model_copy(update={"model": config.model.model_copy(update=model)})
