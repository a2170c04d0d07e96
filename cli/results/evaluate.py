"""`raflora evaluate`: run lm-eval benchmarks on an exported adapter. No coordinator is needed."""

import json
import math
import sys
from contextlib import redirect_stdout
from dataclasses import asdict, dataclass
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from cyclopts import Parameter
from cyclopts.types import PositiveInt, UInt32
from rich.table import Table

from raflora.cli.results.origin import Origin, read_origin
from raflora.cli.support.base_location import named_base
from raflora.cli.support.errors import Failed
from raflora.cli.support.formatting import NOTHING, plain
from raflora.cli.support.output import Format, check_replaceable, finite, hint, print_screen
from raflora.cli.support.site_model import adapter_in
from raflora.common.errors import ConfigError
from raflora.common.system.durable import write_durably
from raflora.common.tasks import CAUSAL_LM, task_spec
from raflora.worker.adapter_files.model_record import RECORD_FILE
from raflora.worker.adapter_files.peft_format import CONFIG_FILE, WEIGHTS_FILE

if TYPE_CHECKING:
    from raflora.worker.trainer.measuring.benchmarks import Benchmark, Score

_NEEDED = ("torch", "peft", "lm_eval")
_MODEL_CONFIG = "config.json"


@Parameter(name="*")
@dataclass(frozen=True)
class BaseModelOptions:
    """Options for loading the adapter's base model."""

    model: str | None = None
    """The exact base model used in training, as a folder or Hub ID. Default: the model named in raflora.json."""
    revision: str | None = None
    """The Hub revision (commit) of the base model."""
    dtype: Literal["auto", "float32", "bfloat16", "float16"] = "auto"
    """The dtype in which to load the weights. auto uses the dtype of the model files."""
    device: str = "auto"
    """The device, such as cpu, cuda or cuda:1. auto uses a GPU if one is available."""
    offline: bool = False
    """Do not use the network. The model and datasets must be available locally."""


@Parameter(name="*")
@dataclass(frozen=True)
class TaskOptions:
    """Options for running the benchmark tasks."""

    include_path: Path | None = None
    """A folder with custom task definitions. Python code in it is executed."""
    num_fewshot: UInt32 | None = None
    """The number of few-shot examples. Default: each task's own setting."""
    limit: PositiveInt | None = None
    """The maximum number of examples per task. Use it for quick tests, not for reported results."""
    batch_size: PositiveInt = 8
    """The number of examples per batch."""
    chat: bool = False
    """Apply the model's chat template, and any recorded system message, to each prompt."""


def evaluate(
    folder: Annotated[Path, Parameter(help="A folder from `raflora export`, or a worker's state folder.")],
    /,
    *,
    tasks: Annotated[
        tuple[str, ...],
        Parameter(consume_multiple=True, help="lm-eval task or group names, separated by commas or spaces."),
    ],
    base: BaseModelOptions = BaseModelOptions(),
    asking: TaskOptions = TaskOptions(),
    out: Annotated[Path | None, Parameter(help="Also write the scores to this file as JSON.")] = None,
    format: Annotated[Format, Parameter(help="The output format.")] = "table",
) -> None:
    """Evaluate an exported adapter and its base model on lm-eval benchmarks.

    The digest of the base model's weights must match the digest in FOLDER's raflora.json. A merged model is
    evaluated without its base model.
    """
    if any(find_spec(name) is None for name in _NEEDED):
        raise Failed('`raflora evaluate` needs lm-eval; install it with: pip install "raflora[evaluation]"')
    if asking.include_path is not None and not asking.include_path.is_dir():
        raise ConfigError(f"--include-path {asking.include_path}: is not a folder")
    check_replaceable(out, '"lm_eval": ')
    if not (names := tuple(name for given in tasks for name in given.split(",") if name)):
        raise ConfigError("--tasks: specify at least one lm-eval task, such as gsm8k")
    folder = adapter_in(folder)
    origin = _origin_of(folder)
    base_model = _base_of(folder, origin, base)
    from raflora.worker.trainer.measuring.benchmarks import Benchmark, BenchmarkFailed, run_benchmark  # noqa: PLC0415 - needs torch

    benchmark = Benchmark(
        folder=folder,
        base_model=base_model,
        base_model_digest=origin.base_model_digest if origin is not None and base_model else "",
        tasks=names,
        include_path=asking.include_path,
        revision=base.revision,
        dtype=base.dtype,
        device=base.device,
        batch_size=asking.batch_size,
        num_fewshot=asking.num_fewshot,
        limit=asking.limit,
        applies_chat_template=asking.chat,
        offline=base.offline,
    )
    try:
        with redirect_stdout(sys.stderr):  # keep library output out of the results
            scores = run_benchmark(benchmark)
    except BenchmarkFailed as error:
        raise Failed(str(error)) from None
    text = json.dumps(report_of(benchmark, scores), indent=2, allow_nan=False)
    if out is not None:
        write_durably(out.absolute(), (text + "\n").encode())
    if format == "json":
        print(text)
    else:
        print_screen(screen_of(benchmark, scores))


def _origin_of(folder: Path) -> Origin | None:
    """Return the folder's provenance record, or None for a third-party PEFT folder. Raises ConfigError."""
    if not (folder / RECORD_FILE).is_file():
        return None
    origin = read_origin(folder)
    if task_spec(origin.task).is_vision_language:
        raise ConfigError(f"{folder}: benchmarks with images are not supported; score a file with `raflora predict`")
    if not task_spec(origin.task).is_language_model:
        raise ConfigError(
            f"{folder}: its task is {origin.task!r}, but lm-eval only evaluates language models ({CAUSAL_LM!r})"
        )
    return origin


def _base_of(folder: Path, origin: Origin | None, base: BaseModelOptions) -> str:
    """Return the base model's folder or Hub ID, or "" for a merged model. Raises ConfigError if it is unknown."""
    if is_merged(folder):
        if base.model or base.revision:
            raise ConfigError(f"{folder}: is a merged model and needs no base model; omit --model and --revision")
        return ""
    if origin is None:
        if not base.model:
            raise ConfigError(f"{folder}: has no {RECORD_FILE} that names the base model; pass --model BASE")
        hint(plain(f"warning: {folder} has no {RECORD_FILE}; cannot verify that it was trained on {base.model}"))
        return base.model
    return base.model or named_base(folder, origin)


def is_merged(folder: Path) -> bool:
    """Return whether the folder is a merged model. Raises ConfigError if it is not an adapter either."""
    missing = [name for name in (CONFIG_FILE, WEIGHTS_FILE) if not (folder / name).is_file()]
    if len(missing) == 2 and (folder / _MODEL_CONFIG).is_file():
        return True
    if missing:
        raise ConfigError(
            f"{folder}: neither an adapter ({' and '.join(missing)} missing) nor a merged model (with "
            f"{_MODEL_CONFIG}); create one with `raflora export FOLDER`"
        )
    return False


def report_of(benchmark: Benchmark, scores: list[Score]) -> dict[str, Any]:
    """Return the scores and benchmark options for JSON output. Non-finite values become None."""
    return {
        "folder": str(benchmark.folder),
        "base_model": benchmark.base_model or None,
        "base_model_digest": benchmark.base_model_digest or None,
        "lm_eval": version("lm-eval"),
        "limit": benchmark.limit,
        "scores": finite([asdict(score) for score in scores]),
    }


def screen_of(benchmark: Benchmark, scores: list[Score]) -> Table:
    """Render the scores as a table."""
    limited = f", at most {benchmark.limit} examples per task" if benchmark.limit else ""
    on = f" on {plain(benchmark.base_model)}" if benchmark.base_model else ", merged"
    table = Table("task", "metric", "filter", title=f"{plain(str(benchmark.folder))}{on}{limited}")
    for name in ("value", "± stderr", "few-shot", "examples", "base model"):
        table.add_column(name, justify="right")
    for score in scores:
        table.add_row(
            plain(score.task),
            plain(score.metric),
            plain(score.filter),
            _figure(score.value),
            _figure(score.stderr),
            str(score.num_fewshot),
            str(score.num_examples),
            _figure(score.base_value),
        )
    return table


def _figure(value: float | None) -> str:
    return f"{value:.4f}" if value is not None and math.isfinite(value) else NOTHING
