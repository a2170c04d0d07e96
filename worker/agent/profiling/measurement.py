"""The results of `raflora probe`: the probe.json file in the state folder, and checks that it still applies.

This module only reads and writes that file. It measures nothing and never imports torch.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import structlog
from pydantic import Field, ValidationError

from raflora.common.errors import ConfigError
from raflora.common.modes import TrainedParts
from raflora.common.settings import Section
from raflora.common.system.durable import write_durably
from raflora.common.system.resource_limits import machine_memory_bytes
from raflora.common.validation import format_errors
from raflora.worker.agent.messages import HandshakeResult, MemoryMeasurement
from raflora.worker.config import ModelConfig, WorkerConfig
from raflora.worker.device.offloading import Offload
from raflora.worker.trainer_protocol import Loaded

FILE_NAME = "probe.json"
_NO_RANK = "rank = 0 uses the rank proposed by `raflora probe`, but {}; run `raflora probe --config ...` or set rank"
_MEMORY_TOLERANCE = 0.02  # other driver or kernel versions reserve slightly different amounts of memory

Quantization = Literal["none", "8bit", "4bit"]

log = structlog.get_logger()


class Attempt(Section):
    """The configuration of one dry-run training step."""

    lora_rank: int = Field(ge=1)
    """The LoRA rank."""
    micro_batch: int = Field(ge=1)
    """The micro-batch size."""
    quantization: Quantization = "none"
    """The quantization of the base model."""
    gradient_checkpointing: bool = False
    """Whether gradient checkpointing was enabled."""
    offload: Offload = "none"
    """What stayed in main memory."""


class Measurement(Attempt):
    """The memory and time that a dry-run step used."""

    peak_bytes: int = Field(ge=0)
    """Peak memory: reserved by torch on a GPU, or the resident memory of the process on a CPU."""
    seconds_per_step: float = Field(gt=0)
    """The median step time, after warm-up."""
    host_bytes: int = Field(default=0, ge=0)
    """The trainer's peak of main memory, if anything was offloaded."""

    @property
    def examples_per_second(self) -> float:
        """The training throughput."""
        return self.micro_batch / self.seconds_per_step


class Failure(Attempt):
    """A dry run that failed."""

    reason: str
    """The failure reason: out_of_memory, trainer_died, model_error, ..."""
    message: str
    """A human-readable description of the failure."""


class MemoryFit(Section):
    """Peak memory as a linear function of the rank."""

    base_bytes: int = Field(ge=0)
    """Memory extrapolated to rank 0: model, activations and framework overhead."""
    bytes_per_rank: int = Field(ge=0)
    """Additional memory per rank: factors, gradients, optimizer state and rank-sized activations."""
    deviation: float = Field(ge=0)
    """The largest relative error of the fit at the ranks between its two end points; 0 if there are none."""

    def peak_bytes(self, rank: int) -> int:
        """Return the estimated peak memory at this rank."""
        return self.base_bytes + rank * self.bytes_per_rank


class Proposal(Attempt):
    """The recommended training configuration for this machine."""

    examples_per_second: float = Field(gt=0)
    """The measured throughput."""
    line: MemoryFit
    """The memory fit for this micro-batch size, quantization and gradient checkpointing."""


class Probe(Section):
    """The contents of probe.json."""

    schema_version: Literal[1] = 1
    """The version of this file format."""
    base_model_digest: str
    """The digest of the weights that were loaded."""
    task: str
    """The federation's task type."""
    target_modules: tuple[str, ...]
    """The federation's LoRA target modules."""
    modules_to_save: tuple[str, ...]
    """The federation's fully trained modules."""
    lora_dropout: float
    """The federation's LoRA dropout."""
    batch_size: int
    """The federation's batch size."""
    max_length: int
    """The worker's `data.max_length`."""
    dtype: str
    """The worker's `model.dtype`."""
    memory_batch: int | None
    """The worker's `batch_size` (its micro-batch limit), if it was set."""
    device: str
    """The torch name of the device that was measured."""
    memory_bytes: int = Field(ge=1)
    """The total memory of that device."""
    memory_share: float = Field(gt=0, le=1)
    """The fraction of device memory that a step may use."""
    trains_core: bool = False
    """Whether the steps trained core matrices, which need the same memory at every site."""
    uses_adapter_muon: bool = False
    """Whether the memory suffices only for Muon, and not for AdamW, with which some tasks personalize."""
    is_private: bool = False
    """Whether the steps used DP-SGD, which is slower."""
    measurements: tuple[Measurement, ...]
    """All measurements, in the order in which they were taken."""
    failures: tuple[Failure, ...] = ()
    """The dry runs that failed."""
    proposal: Proposal | None
    """The recommended configuration; None if nothing fits."""

    @property
    def limit_bytes(self) -> int:
        """The maximum memory that a step may use."""
        return int(self.memory_bytes * self.memory_share)

    def examples_per_second(self, rank: int) -> float:
        """Return the throughput for `rank` under the proposed configuration, or 0 if none was measured.

        Uses the smallest measured rank that is at least `rank`, or else the largest measured rank.
        """
        wanted = self.proposal
        if wanted is None:
            return 0.0
        alike = sorted(measured_like(wanted, self.measurements), key=lambda m: m.lora_rank)
        larger = [m for m in alike if m.lora_rank >= rank]
        return (larger[0] if larger else alike[-1]).examples_per_second if alike else 0.0


@dataclass(frozen=True)
class ResolvedConfig:
    """A worker's settings with the rank resolved, and the probe results if they apply to this worker."""

    config: WorkerConfig
    probe: Probe | None
    takes_proposal: bool = False  # the rank comes from the probe, not from the settings

    @property
    def measured(self) -> MemoryMeasurement | None:
        """The memory fit to report in the rank profile."""
        if self.probe is None or self.probe.proposal is None:
            return None
        found = self.probe.proposal
        return MemoryMeasurement(
            found.line.base_bytes, found.line.bytes_per_rank, found.micro_batch, found.quantization
        )

    @property
    def examples_per_second(self) -> float:
        """The throughput to report in the rank profile; 0 if it was not measured."""
        return self.probe.examples_per_second(self.config.rank) if self.probe is not None else 0.0

    def on(self, loaded: Loaded) -> ResolvedConfig:
        """Drop the probe results, with a warning, if the trainer loaded other weights or uses another device.

        Raises ConfigError instead if the rank came from those results.
        """
        if self.probe is None or not (why := _device_mismatch(self.probe, loaded)):
            return self
        if self.takes_proposal:
            raise ConfigError(_NO_RANK.format(why))
        _warn_probe_ignored(self.config.state_dir, why)
        return ResolvedConfig(self.config, None)


def setting_of(attempt: Attempt) -> tuple[int, str, bool, str]:
    """Return a dry run's configuration without the rank."""
    return attempt.micro_batch, attempt.quantization, attempt.gradient_checkpointing, attempt.offload


def measured_like(proposal: Attempt, measurements: Sequence[Measurement]) -> list[Measurement]:
    """Return the measurements of a proposal's setting. If its micro-batch was predicted, those of single examples."""
    for wanted in (proposal, proposal.model_copy(update={"micro_batch": 1})):
        if alike := [m for m in measurements if setting_of(m) == setting_of(wanted)]:
            return alike
    return []


def fit_memory(measurements: Sequence[Measurement]) -> MemoryFit:
    """Fit a line through the smallest and largest of at least two ranks, and compute its error at those between.

    Memory never decreases with the rank. If noise suggests otherwise, the line is flat at the larger of the two values.
    """
    found = sorted(measurements, key=lambda m: m.lora_rank)
    low = found[0]
    high = found[-1]
    if low.lora_rank == high.lora_rank:
        raise ValueError("a line needs two ranks")
    slope = max(0, round((high.peak_bytes - low.peak_bytes) / (high.lora_rank - low.lora_rank)))
    base = max(0, low.peak_bytes - slope * low.lora_rank, high.peak_bytes - slope * high.lora_rank)
    off = (abs(base + slope * m.lora_rank - m.peak_bytes) / max(1, m.peak_bytes) for m in found[1:-1])
    return MemoryFit(base_bytes=base, bytes_per_rank=slope, deviation=max(off, default=0.0))


def write_probe(state_dir: Path, probe: Probe) -> Path:
    """Write probe.json, replacing any earlier file, and return its path."""
    path = state_dir / FILE_NAME
    write_durably(path, (json.dumps(probe.model_dump(mode="json"), indent=2) + "\n").encode())
    return path


def read_probe(path: Path) -> Probe | None:
    """Read a file written by `write_probe`, or return None if it is missing. Raises ConfigError if it is unreadable."""
    again = "run `raflora probe` again on the machine that wrote it"
    try:
        content: Any = json.loads(path.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(f"{path}: cannot be read: {error}; {again}") from None
    version = content.get("schema_version") if isinstance(content, dict) else None
    if version != 1:
        raise ConfigError(f"{path}: schema_version {version!r}, expected 1; {again}")
    try:
        return Probe.model_validate(content)
    except ValidationError as error:
        raise ConfigError(f"{format_errors(error, str(path), Probe)}; {again}") from None


def check_fit(config: WorkerConfig) -> None:
    """Raise ConfigError if the last probe found that no rank fits. Runs before the coordinator is contacted."""
    probe = None if config.rank or config.evaluator else read_probe(config.state_dir / FILE_NAME)
    if probe is not None and probe.proposal is None:
        check_rank(config)


def check_rank(config: WorkerConfig) -> None:
    """Raise ConfigError if neither the settings nor a valid probe provide a rank. Runs before anything is loaded."""
    if config.rank or config.evaluator:
        return
    path = config.state_dir / FILE_NAME
    probe = read_probe(path)
    if why := f"there is no {path}" if probe is None else _settings_mismatch(probe, config):
        raise ConfigError(_NO_RANK.format(why))


def apply_probe(config: WorkerConfig, handshake: HandshakeResult) -> ResolvedConfig:
    """Apply the probe's proposal to the settings: fill in what they leave open, and cap the micro-batch size.

    A probe made for other settings or another federation is ignored with a warning, or raises ConfigError if the rank
    depends on it. A core-only federation always uses its global rank.
    """
    given = config
    if handshake.trained_parts is TrainedParts.CORE:
        config = config.model_copy(update={"rank": handshake.model.global_rank})
    check_rank(config)
    if config.evaluator:
        return ResolvedConfig(config, None)
    try:
        probe = read_probe(config.state_dir / FILE_NAME)
        why = "" if probe is None else _settings_mismatch(probe, given) or _federation_mismatch(probe, handshake)
    except ConfigError as error:
        probe = None
        why = str(error)
    if why and not config.rank:
        raise ConfigError(_NO_RANK.format(why))
    if why:
        _warn_probe_ignored(config.state_dir, why)
    if why or probe is None or probe.proposal is None:
        return ResolvedConfig(config, None)
    if config.policy.privacy is not None and not probe.is_private:
        log.warning(
            "steps under the privacy budget take more memory than the probe measured",
            advice="run `raflora probe` again",
        )
    micro_batch = probe.proposal.micro_batch
    found = {
        "rank": config.rank or min(probe.proposal.lora_rank, config.policy.max_rank),
        "batch_size": min(config.batch_size or micro_batch, micro_batch),
        "model": _proposed_model(given, probe.proposal),
    }
    return ResolvedConfig(config.model_copy(update=found), probe, takes_proposal=not config.rank)


def _proposed_model(config: WorkerConfig, proposal: Proposal) -> ModelConfig:
    """Fill in what the site has left to the probe. A site with its own rank also keeps its precision."""
    open_keys = set() if config.rank else {"quantization", "gradient_checkpointing"} - config.model.model_fields_set
    open_keys |= {"offload"} if config.model.offload == "auto" else set()
    return config.model.model_copy(update={key: getattr(proposal, key) for key in open_keys})


def _settings_mismatch(probe: Probe, config: WorkerConfig) -> str:
    """Return why the probe does not apply to these settings, or "" if it does."""
    found = probe.proposal
    if found is None:
        return "the last probe found nothing that fits this machine"
    model = _proposed_model(config, found)
    here: dict[str, tuple[object, object]] = {
        "model.quantization": (found.quantization, model.quantization),
        "model.gradient_checkpointing": (found.gradient_checkpointing, model.gradient_checkpointing),
        "model.offload": (found.offload, model.offload),
        "model.dtype": (probe.dtype, config.model.dtype),
        "data.max_length": (probe.max_length, config.data.max_length),
    }
    # The user may have copied the proposed micro-batch size into the settings after probing.
    if config.batch_size not in (None, found.micro_batch):
        here["batch_size"] = (probe.memory_batch or found.micro_batch, config.batch_size)
    if probe.uses_adapter_muon and config.personalizes_with_adamw(probe.task):
        here["home"] = ("off", config.home)
    wanted = config.model.device
    if wanted != "auto" and _kind_of(wanted) != _kind_of(probe.device):
        here["model.device"] = (probe.device, wanted)
    return _difference(here, "the settings say")


def _federation_mismatch(probe: Probe, handshake: HandshakeResult) -> str:
    model = handshake.model
    asked: dict[str, tuple[object, object]] = {
        "task": (probe.task, model.task),
        "target_modules": (list(probe.target_modules), list(model.target_modules)),
        "modules_to_save": (list(probe.modules_to_save), list(model.modules_to_save)),
        "lora_dropout": (probe.lora_dropout, handshake.lora_dropout),
        "trains_core": (probe.trains_core, handshake.trains_core),
    }
    if probe.uses_adapter_muon and not handshake.uses_adapter_muon:
        asked["optimizer"] = ("muon", "adamw")
    if model.base_model_digest:
        asked["base model"] = (probe.base_model_digest[:12], model.base_model_digest[:12])
    return _difference(asked, "the federation says")


def _device_mismatch(probe: Probe, loaded: Loaded) -> str:
    if probe.base_model_digest != loaded.base_model_digest:
        here = {"base model": (probe.base_model_digest[:12], loaded.base_model_digest[:12])}
        return _difference(here, "this worker has loaded")
    if _kind_of(probe.device) != _kind_of(loaded.device):
        return _difference({"device": (probe.device, loaded.device)}, "this worker runs on")
    # A probe that saw no container's limit still names the rank. The trainer halves a micro-batch that exceeds it.
    totals = (loaded.memory_bytes, machine_memory_bytes()) if loaded.device == "cpu" else (loaded.memory_bytes,)
    if all(abs(probe.memory_bytes - total) > _MEMORY_TOLERANCE * probe.memory_bytes for total in totals):
        return _difference({"memory_bytes": (probe.memory_bytes, loaded.memory_bytes)}, "this device has")
    return ""


def _difference(pairs: Mapping[str, tuple[object, object]], who: str) -> str:
    """Describe the first pair whose values differ, or return "" if all are equal."""
    for name, (probed, found) in pairs.items():
        if probed != found:
            return f"{FILE_NAME} was made with {name} = {probed}, and {who} {found}"
    return ""


def _kind_of(device: str) -> str:
    return device.partition(":")[0]


def _warn_probe_ignored(state_dir: Path, why: str) -> None:
    log.warning("the probe's measurements are not sent", why=why, file=str(state_dir / FILE_NAME))
