"""`raflora predict`: write an exported model's predictions for a file, and their metrics if the file has labels."""

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from cyclopts import Parameter
from cyclopts.types import PositiveInt

from raflora.cli.prediction.answer_report import answer_report
from raflora.cli.prediction.comparing import report_comparison
from raflora.cli.prediction.loading import (
    Export,
    data_settings,
    inference_of,
    read_export,
    with_columns_of,
)
from raflora.cli.prediction.writing import OutputColumns, check_output, writer_to
from raflora.cli.reports.metrics_text import baseline_verdict
from raflora.cli.reports.screens import metrics_screen
from raflora.cli.results.evaluate import BaseModelOptions, is_merged
from raflora.cli.support.formatting import counted, plain
from raflora.cli.support.output import Format, print_screen, stderr_console, to_json, with_bar
from raflora.cli.support.roles import site_settings_of
from raflora.cli.support.site_model import adapter_in
from raflora.common.errors import ConfigError
from raflora.common.reports.counts import class_names
from raflora.common.reports.report import report_of
from raflora.common.tasks import Input, task_spec
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.servicers.reports_view import report_message
from raflora.worker.prediction.tally import AnswerTally, TermTally
from raflora.worker.readers.folders import is_pattern
from raflora.worker.readers.reading import file_of
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.quiet import silence_libraries

if TYPE_CHECKING:
    from raflora.worker.prediction.predictor import Inference, Tally
    from raflora.worker.prediction.records import Survey


@Parameter(name="*")
@dataclass(frozen=True)
class PredictionOptions:
    """Options for reading the records and running the model."""

    config: Path | None = None
    """A worker's settings file, whose [data] columns, preprocessing and base model are used."""
    set_: Annotated[tuple[str, ...], Parameter(name="--set")] = ()
    """A key of [data], such as data.prompt_column=facts or data.label_column=diagnosis. Repeatable."""
    batch_size: PositiveInt | None = None
    """The number of records per forward pass. Default: 32, or more for a small language model."""
    max_new_tokens: PositiveInt | None = None
    """A language model's longest answer. Default: 256, or more if the model was trained on longer ones."""
    match: Literal["exact", "last-number"] = "exact"
    """How a generated answer is compared with the reference, as in evaluation.match."""
    no_metrics: bool = False
    """Do not read the labels."""


def predict(
    adapter: Annotated[Path, Parameter(help="A folder from `raflora export`, or a worker's state folder.")],
    file: Annotated[Path, Parameter(help="The records: any file that a worker reads, or a folder of images or audio.")],
    /,
    *,
    out: Annotated[
        Path | None,
        Parameter(help="The .csv, .tsv or .jsonl file to write. With --compare: optional, or .html."),
    ] = None,
    compare: Annotated[bool, Parameter(help="Show a language model's answers without and with the adapter.")] = False,
    overwrite: Annotated[bool, Parameter(help="Replace the file of --out if it exists.")] = False,
    options: PredictionOptions = PredictionOptions(),
    base: BaseModelOptions = BaseModelOptions(),
    format: Annotated[Format, Parameter(help="The format of the summary and the metrics.")] = "table",
) -> None:
    """Predict the records of a file with an exported model.

    Writes each record with its class probabilities, value, entities or generated text. Records are prepared as in
    training. If they have labels, the metrics are printed too. The base model and all records are checked first.
    """
    if out is not None:
        check_output(out, file_of(file), may_be_page=compare, overwrite=overwrite)
    elif not compare:
        raise ConfigError("raflora predict: --out with a value is required; `raflora predict --help`")
    if not file_of(file).exists() and not is_pattern(file):
        raise ConfigError(f"{file}: there is no such file or folder")
    adapter = adapter_in(adapter)
    given = data_settings(options.set_)
    site_data = dict[str, Any]()
    if options.config is not None:
        site = site_settings_of(options.config, ())
        site_data = site.data.model_dump(mode="json", exclude_unset=True, exclude_none=True)
        if base.model is None and not is_merged(adapter):
            base = replace(base, model=site.model.path or None, revision=base.revision or site.model.revision)
    set_up_logs("text", "warning")
    export = with_columns_of(file, read_export(adapter, site_data | given))
    if compare:
        _check_comparable(export)
    inference = inference_of(export, base, batch_size=options.batch_size, max_new_tokens=options.max_new_tokens)
    silence_libraries()
    scores = export.can_score and not options.no_metrics
    survey = _checked(inference, file, given, reads_labels=scores)
    for note in (*export.notes, *inference.notes):
        stderr_console().print(f"warning: {plain(note)}", soft_wrap=True)
    if compare or out is None:
        compared = inference.compare(inference.rows_in(file), reads_references=scores)
        answers = list(with_bar(compared, "comparing", survey.num_records))
        report_comparison(answers, survey, out, is_json=format == "json")
        return
    tally = inference.new_tally(options.match) if survey.num_labeled else None
    columns = _columns(inference, survey)
    with writer_to(out, columns.names) as write:
        results = with_bar(inference.run(inference.rows_in(file), tally), "predicting", survey.num_records)
        for number, (row, prediction) in enumerate(results, start=1):
            write(columns.cells(number, row, prediction))
    _report(inference, survey, tally, out, is_json=format == "json")


def _check_comparable(export: Export) -> None:
    if not task_spec(export.origin.task).is_language_model:
        raise ConfigError(f"--compare: the task is {export.origin.task!r}, but only causal-lm and dpo are compared")
    if is_merged(export.folder):
        raise ConfigError(f"--compare: {export.folder} has no adapter to switch off; export without --merged")


def _checked(inference: Inference, file: Path, given: dict[str, Any], *, reads_labels: bool) -> Survey:
    """Check all records. Raises DataError, also for a column that was named with --set but does not exist."""
    from raflora.worker.prediction.records import survey_of, warn_unread_files  # noqa: PLC0415 - needs torch

    rows = with_bar(inference.rows_in(file), "checking", None)
    survey = survey_of(rows, inference.records, reads_labels=reads_labels)
    if not survey.num_records:
        raise DataError(f"{file}: holds no records")
    warn_unread_files(file, inference.rows_in(file))
    for key, name in given.items():
        if key.endswith("_column") and name not in survey.columns:
            raise DataError(f"data.{key}: {file} has no column {name!r}; the columns are {', '.join(survey.columns)}")
    if (context := inference.config.context_column) and context not in survey.columns:
        note = f"the model was trained with a context, but there is no column {context!r}; set data.context_column"
        stderr_console().print(f"warning: {plain(note)}", soft_wrap=True)
    return survey


def _columns(inference: Inference, survey: Survey) -> OutputColumns:
    config = inference.config
    task = inference.task
    if inference.spec.input is Input.FEATURES:
        return OutputColumns(task, inference.labels, [name for name in survey.columns if name != config.feature_column])
    if inference.spec.is_language_model:
        records: Any = inference.records
        return OutputColumns(task, (), survey.columns, has_reasoning=records.tokens.read_answer.finds_reasoning)
    bulky = getattr(config, inference.spec.input.value) if inference.spec.reads_files else ""
    return OutputColumns(task, inference.labels, survey.columns, bulky)


def _report(inference: Inference, survey: Survey, tally: Tally | None, out: Path, *, is_json: bool) -> None:
    """Print what was written, and the metrics of the labeled records."""
    skipped = f", {survey.num_skipped} of them empty and without a prediction" if survey.num_skipped else ""
    lines = [f"Wrote {counted(survey.num_records, 'record')} to {plain(str(out))}{skipped}."]
    labeled = survey.num_labeled
    summary: dict[str, Any] = {"out": str(out), **asdict(survey), "report": None}
    screen = None
    verdict = ""
    if isinstance(tally, AnswerTally):
        summary["report"], sentences, verdict = answer_report(tally)
        lines += sentences
    elif isinstance(tally, TermTally):
        metrics = tally.metrics()
        summary["report"] = {"metrics": {name: {"value": value} for name, value in metrics.items()}}
        listed = ", ".join(f"{name} {value:.4g}" for name, value in metrics.items())
        lines.append(f"On {counted(labeled, 'labeled record')}: {listed}.")
    elif tally is not None and (counts := tally.counts()) is not None:
        report = report_message(json.dumps(asdict(report_of(counts))), class_names(inference.task, inference.labels))
        summary["report"] = to_json(report)
        screen = metrics_screen(report, title=f"Results on {counted(labeled, 'labeled record')}")
        verdict = baseline_verdict(report)
    else:
        lines.append("No labels were read, so there are no metrics (`raflora docs predict`).")
    print(json.dumps(summary, indent=2) if is_json else "\n".join(lines))
    if screen is not None and not is_json:
        print_screen(screen)
    if verdict:
        stderr_console().print(f"warning: {verdict}", soft_wrap=True)
