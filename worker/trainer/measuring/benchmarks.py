"""Local lm-eval benchmarks of a trained adapter, given as a PEFT folder with its base model or as a merged model.

Weights are loaded from safetensors files only, and no remote model code is run. A task may download its dataset from
the Hub. Nothing is uploaded, and this module does not depend on a federation.
"""

import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Any

from raflora.common.errors import ConfigError, RafloraError
from raflora.worker.adapter_files.model_record import record_in
from raflora.worker.adapter_files.peft_format import adapted_layers, chat_template_in
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.quiet import silence_libraries

_SHOWN = 5  # names in an error message
_LONGEST_QUOTE = 300
_STDERR = "_stderr"


class BenchmarkFailed(RafloraError):
    """An lm-eval failure. The message says what was requested and what to do."""

    code = "FAILED_PRECONDITION"
    reason = "benchmark_failed"


@dataclass(frozen=True)
class Benchmark:
    """The model, tasks and options of a benchmark run."""

    folder: Path  # a PEFT adapter or a full model
    base_model: str  # a local folder or a Hub ID; empty if `folder` is a full model
    tasks: tuple[str, ...]  # lm-eval task or group names
    include_path: Path | None = None  # a folder with custom tasks
    base_model_digest: str = ""  # the required digest of the base model's weights; empty if unknown
    revision: str | None = None  # of the base model
    dtype: str = "auto"
    device: str = "auto"
    batch_size: int = 8
    num_fewshot: int | None = None  # None: each task's default
    limit: int | None = None  # examples per task; None: all
    applies_chat_template: bool = False
    offline: bool = False


@dataclass(frozen=True)
class Score:
    """One metric of one task."""

    task: str
    metric: str
    filter: str  # how the answer was extracted from the text ("strict-match"); "none": no extraction
    value: float
    stderr: float | None
    num_fewshot: int
    num_examples: int
    base_value: float | None = None  # without the adapter; None for a merged model
    base_stderr: float | None = None


def run_benchmark(benchmark: Benchmark) -> list[Score]:
    """Return all scores in task order, using lm-eval's default seeds. Raises ConfigError or BenchmarkFailed."""
    _set_up_libraries(offline=benchmark.offline)
    import lm_eval.evaluator  # noqa: PLC0415 # slow to import, and offline mode must be set first

    # lm-eval queries git for the working directory's commit, which is irrelevant here and may print errors.
    lm_eval.evaluator.get_git_commit_hash = lambda: None

    device = _device_of(benchmark)
    manager = _manager_of(benchmark)
    base = _base_folder(benchmark)
    record = record_in(benchmark.folder)
    asked = record.asked if record and benchmark.applies_chat_template else None
    try:
        model = _model_of(benchmark, base, device)
        run = partial(
            lm_eval.simple_evaluate,
            model=model,
            tasks=list(benchmark.tasks),
            task_manager=manager,
            num_fewshot=benchmark.num_fewshot,
            limit=benchmark.limit,
            apply_chat_template=benchmark.applies_chat_template,
            system_instruction=(asked.full_system_message or None) if asked else None,
            log_samples=False,
        )
        scores = _scores_of(run())
        if not benchmark.base_model:
            return scores
        with model.model.disable_adapter():
            pairs = zip(scores, _scores_of(run()), strict=True)
    except Exception as error:
        # lm-eval, transformers and PEFT raise many exception types, which the caller need not distinguish.
        raise BenchmarkFailed(
            f"lm-eval could not evaluate {benchmark.folder} on {benchmark.base_model or 'its own'}: {_quote(error)}"
        ) from error
    return [replace(own, base_value=of_base.value, base_stderr=of_base.stderr) for own, of_base in pairs]


def _base_folder(benchmark: Benchmark) -> Path:
    """Return the folder of the base model or the full model. Raises ConfigError if the weights' digest differs."""
    from raflora.worker.trainer.model.base_model import digest_of_weights, resolve_folder  # noqa: PLC0415
    from raflora.worker.trainer.tasks.task import ModelError  # noqa: PLC0415

    if not benchmark.base_model:
        return benchmark.folder
    config = ModelConfig(path=benchmark.base_model, revision=benchmark.revision, offline=benchmark.offline)
    try:
        folder = resolve_folder(config)
        found = digest_of_weights(folder) if benchmark.base_model_digest else ""
    except ModelError as error:
        raise ConfigError(f"--model {error}") from None
    if found != benchmark.base_model_digest:
        raise ConfigError(
            f"--model {benchmark.base_model}: its weights have the digest {found}, but the adapter in "
            f"{benchmark.folder} was trained on {benchmark.base_model_digest}; specify exactly that model (--revision "
            "pins a Hub commit)"
        )
    return folder


def _set_up_libraries(*, offline: bool) -> None:
    import datasets  # noqa: PLC0415
    from huggingface_hub import constants  # noqa: PLC0415

    if offline:
        constants.HF_HUB_OFFLINE = True
        datasets.config.HF_HUB_OFFLINE = True
    silence_libraries()
    logging.getLogger("lm_eval").setLevel(logging.ERROR)  # it warns about every default that a task does not override


def _manager_of(benchmark: Benchmark) -> Any:
    """Return a task manager with the tasks' data loaded, so that a mistyped name fails before the model loads."""
    from lm_eval.tasks import TaskManager  # noqa: PLC0415

    include_path = None if benchmark.include_path is None else str(benchmark.include_path)
    manager = TaskManager(include_path=include_path, include_defaults=False) if include_path else None
    if manager is None or not _knows(manager, benchmark.tasks):
        manager = TaskManager(include_path=include_path)  # reads 15,000 task definitions
    known = {*manager.all_tasks, *manager.all_groups, *manager.all_tags}
    for task in benchmark.tasks:
        if task not in known:
            close = ", ".join(get_close_matches(task, known, n=_SHOWN)) or "`lm_eval ls tasks` lists them"
            raise ConfigError(f"--tasks {task}: unknown lm-eval task; similar names: {close}")
        try:
            manager.load([task])
        except Exception as error:
            # datasets and the Hub client raise their own errors, network errors and built-in errors.
            advice = (
                "with --offline its dataset must be on this machine: run once without --offline, or provide a custom "
                "task with --include-path"
                if benchmark.offline
                else "its dataset could not be loaded, or its definition is invalid"
            )
            raise BenchmarkFailed(f"--tasks {task}: {advice}: {_quote(error)}") from error
    return manager


def _model_of(benchmark: Benchmark, folder: Path, device: str) -> Any:
    """Load the model in `folder`, add the adapter unless it is merged, and wrap the result for lm-eval.

    lm-eval's `peft=` option is not used: it truncates the vocabulary to the tokenizer's size, which changes every
    likelihood.
    """
    import torch  # noqa: PLC0415
    from lm_eval.models.huggingface import HFLM  # noqa: PLC0415
    from peft import PeftModel  # noqa: PLC0415
    from transformers import AutoConfig, AutoTokenizer, GenerationConfig  # noqa: PLC0415

    from raflora.worker.trainer.accelerator import emulates_bfloat16  # noqa: PLC0415
    from raflora.worker.trainer.model.precision import load_without_overflow, with_gpu_dtype  # noqa: PLC0415
    from raflora.worker.trainer.model.targets import model_class  # noqa: PLC0415
    from raflora.worker.trainer.modes import is_quantized  # noqa: PLC0415

    fixed: dict[str, Any] = {"local_files_only": True, "trust_remote_code": False}
    layers = adapted_layers(benchmark.folder) if benchmark.base_model else []
    auto_class = model_class("causal-lm", AutoConfig.from_pretrained(folder, **fixed), layers)

    def load(config: ModelConfig) -> Any:
        model = auto_class.from_pretrained(folder, dtype=config.dtype, use_safetensors=True, **fixed)
        if config.dtype == "auto" and device == "cpu" and not is_quantized(model) and emulates_bfloat16(model.device):
            model = model.float()
        if (record := record_in(benchmark.folder)) and record.answer_ends:
            model.generation_config = GenerationConfig(eos_token_id=list(record.answer_ends.values()))  # type: ignore[no-untyped-call]
        if benchmark.base_model:
            model = PeftModel.from_pretrained(model, str(benchmark.folder), torch_device="cpu")  # the default is GPU 0
        return model.to(device)

    place = torch.device(device)
    wanted = ModelConfig.model_validate({"path": str(folder), "dtype": benchmark.dtype})
    chosen = with_gpu_dtype(wanted, folder, place, is_private=False)
    model = load_without_overflow(load, chosen, place, may_widen=wanted.dtype == "auto", live_of=lambda model: model)
    tokenizer = AutoTokenizer.from_pretrained(folder, **fixed)
    tokenizer.chat_template = chat_template_in(benchmark.folder) or tokenizer.chat_template
    return HFLM(pretrained=model, tokenizer=tokenizer, batch_size=benchmark.batch_size)


def _knows(manager: Any, tasks: Sequence[str]) -> bool:
    return {*manager.all_tasks, *manager.all_groups, *manager.all_tags}.issuperset(tasks)


def _device_of(benchmark: Benchmark) -> str:
    """Resolve and validate the device. lm-eval silently falls back to another device if it gets an unknown one."""
    from raflora.worker.trainer.accelerator import automatic_kind, num_devices  # noqa: PLC0415

    kind = automatic_kind()
    if benchmark.device == "auto":
        return kind
    count = 0 if kind == "cpu" else num_devices(kind)
    if benchmark.device not in ("cpu", kind, *(f"{kind}:{number}" for number in range(count))):
        raise ConfigError(f"--device {benchmark.device}: torch sees {count} GPU(s) here")
    return benchmark.device


def _scores_of(results: Any) -> list[Score]:
    scores = []
    for task, measured in {**results["results"], **results.get("groups", {})}.items():
        for key, value in measured.items():
            metric, comma, chosen = key.partition(",")
            if not comma or metric.endswith(_STDERR) or not isinstance(value, int | float):
                continue
            stderr = measured.get(f"{metric}{_STDERR},{chosen}")
            scores.append(
                Score(
                    task=task,
                    metric=metric,
                    filter=chosen,
                    value=float(value),
                    stderr=float(stderr) if isinstance(stderr, int | float) else None,
                    num_fewshot=int(results.get("n-shot", {}).get(task) or 0),
                    num_examples=int(results.get("n-samples", {}).get(task, {}).get("effective") or 0),
                )
            )
    return scores


def _quote(error: Exception) -> str:
    text = " ".join(str(error).split())
    return f"{type(error).__name__}: {text[:_LONGEST_QUOTE]}"
