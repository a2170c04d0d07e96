"""The choice of `data.max_length`, from the site's records, the model's limit and the device's memory."""

from contextlib import suppress
from math import ceil

from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.common.system.durable import write_durably
from raflora.common.tasks import Input, Target, task_spec
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import DataConfig, WorkerConfig
from raflora.worker.device.footprint import BaseFacts, StepSetting, footprint_of
from raflora.worker.trainer_protocol import LengthSurvey, Preview

_SHORTEST = DataConfig().max_length
_CHOICE_FILE = "chosen-max-length"  # in the state folder
_COVERED = 0.99  # of the records; a few outliers should not cost every step's memory
_USUAL = 1024  # if the records must not decide, or lose nothing by being divided
_GPU_SHARE = 0.8  # of its memory
_HOST_SHARE = 0.5
_USUAL_RANK = 8  # before the probe has measured one


def truncates_texts(task: str) -> bool:
    """Return whether the task's records are only texts, which lose their end if they are too long."""
    spec = task_spec(task)
    is_text = spec.input in (Input.TEXT, Input.PROMPT) and bool(spec.auto_class)
    return is_text and not spec.reads_files and spec.target is not Target.TAGS


async def measure_max_length(
    config: WorkerConfig, handshake: HandshakeResult, trainer: TrainerProcess
) -> tuple[int, str] | None:
    """Survey the records in this trainer, and choose. Return None if the task has no choice or nothing is readable."""
    if not truncates_texts(handshake.model.task):
        return None
    quiet = config.model_copy(update={"log_level": "error"})  # loading logs the same warnings
    request = Preview(quiet.model_dump_json(), handshake.order_for(1), is_survey=True)
    with suppress(TaskFailed):  # and reports this error
        survey = (await trainer.preview(request)).survey
        if survey and (survey.lengths or config.policy.privacy):
            return choose_max_length(survey, config, handshake)
    return None


def choose_max_length(survey: LengthSurvey, config: WorkerConfig, handshake: HandshakeResult) -> tuple[int, str]:
    """Return the length, which is a power of two or the model's limit, and what decided it."""
    if survey.lengths:
        needed = survey.lengths[ceil(_COVERED * len(survey.lengths)) - 1]
        length = max(_SHORTEST, 1 << (needed - 1).bit_length())
        why = f"enough for at least {_COVERED:.0%} of {len(survey.lengths):,} sampled records"
    else:
        length = _USUAL
        why = "not taken from the records, because no noise would cover it"
    if config.data.documents and length > _USUAL:
        length = _USUAL
        why = "longer texts become several examples"
    if length > survey.limit:
        length = survey.limit
        why = f"limited by {survey.limit_name}"
    is_probed = survey.device != "cpu" and not config.rank and not config.launch.shard_base
    if is_probed and not _fits(_SHORTEST, survey, config, handshake):
        config = _saving_memory(config)  # the probe will have to, so records need not be truncated too
    while length > _SHORTEST and not _fits(length, survey, config, handshake):
        length = 1 << ((length - 1).bit_length() - 1)
        remedy = "a smaller batch_size" if survey.device == "cpu" else "model.quantization"
        why = f"limited by the memory of {survey.device}; {remedy} or model.gradient_checkpointing may allow more"
    return length, why


def record_choice(config: WorkerConfig) -> None:
    """Note that joining has chosen the length in these settings."""
    write_durably(config.state_dir / _CHOICE_FILE, b"%d" % config.data.max_length)


def was_chosen(config: WorkerConfig) -> bool:
    """Return whether the settings still have the length that joining chose."""
    file = config.state_dir / _CHOICE_FILE
    return file.is_file() and file.read_bytes() == b"%d" % config.data.max_length


def _saving_memory(config: WorkerConfig) -> WorkerConfig:
    """Return the smallest of the settings that the probe may choose."""
    smallest = {"quantization": "4bit", "gradient_checkpointing": True, "offload": "blocks"}
    unset = {key: value for key, value in smallest.items() if key not in config.model.model_fields_set}
    return config.model_copy(update={"model": config.model.model_copy(update=unset)})


def _fits(length: int, survey: LengthSurvey, config: WorkerConfig, handshake: HandshakeResult) -> bool:
    """A GPU that runs out of memory falls back to single examples, but a host kills the trainer."""
    is_cpu = survey.device == "cpu"
    task = task_spec(handshake.model.task)
    target = task.target
    step = StepSetting(
        micro_batch=(config.batch_size or handshake.batch_size or 1) if is_cpu else 1,
        tokens=2 * length if target is Target.PREFERENCE else length,
        dtype=survey.dtype,
        quantization=config.model.quantization,
        checkpoints_gradients=config.model.gradient_checkpointing,
        is_language_model=target in (Target.TEXT, Target.PREFERENCE),
        has_whole_logits=task.is_encoder_decoder,
        uses_replay=handshake.uses_replay,
        extra_core_rank=handshake.extra_core_rank,
        uses_adapter_muon=handshake.uses_adapter_muon and not config.personalizes_with_adamw(handshake.model.task),
        is_private=config.policy.privacy is not None,
        offload=config.model.offload,
        is_cpu=is_cpu,
    )
    spec = AdapterSpec(tuple(ModuleShape(f"layer{n:06}", *sides) for n, sides in enumerate(survey.modules)))
    found = footprint_of(spec, config.rank or _USUAL_RANK, BaseFacts.from_json(survey.base, config.model.path), step)
    elsewhere = found.base_bytes * (1 - 1 / config.launch.processes) if config.launch.shard_base else 0
    return found.total_bytes - elsewhere <= (_HOST_SHARE if is_cpu else _GPU_SHARE) * survey.memory_bytes
