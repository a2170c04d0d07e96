"""`raflora deidentify`: replaces the names and numbers in a site's records with invented ones."""

import json
import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from raflora.cli.joining.lines import print_section
from raflora.cli.support.formatting import plain, split_commas
from raflora.cli.support.output import Format, hint, load_libraries, stderr_console, with_bar
from raflora.cli.support.roles import settings_of
from raflora.common.errors import ConfigError
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.config import DEFAULT_CLASSIFIER, ModelConfig, WorkerConfig
from raflora.worker.data.progress import progress_log, with_progress
from raflora.worker.deidentification.prediction_cache import Classifier
from raflora.worker.deidentification.private_folder import SECRET_FILE
from raflora.worker.deidentification.report import NOT_ANONYMOUS, Report, kinds_in_words
from raflora.worker.readers.rows import DataError, Row

if TYPE_CHECKING:
    from raflora.worker.deidentification.run import Job

NO_CLASSIFIER = "none"


@Parameter(name="*")
@dataclass(frozen=True)
class SearchOptions:
    """What to find and what to keep."""

    columns: tuple[str, ...] = ()
    """Columns that hold an identifier, such as carer,tel. Their values are replaced there and in the record's texts."""
    list_: Annotated[tuple[Path, ...], Parameter(name="--list")] = ()
    """A text file or a table with identifiers to replace wherever they occur, such as your patients. Repeatable."""
    keep: tuple[Path, ...] = ()
    """A text file or a table with values that stay, such as your own phone number, drugs and eponyms. Repeatable."""
    classifier: tuple[str, ...] = (DEFAULT_CLASSIFIER,)
    """A token classifier, as a folder or Hub ID. Repeat it to unite several. `none` uses only patterns and lists."""
    locale: str = "en_US"
    """The language and country of the invented names, such as de_DE."""
    independent: bool = False
    """Treat each person's records by themselves, as a privacy budget requires. Only the values of --keep then stay."""


def deidentify(
    data: Annotated[str, Parameter(help="The records, in any form that data.train accepts. They stay unchanged.")],
    /,
    *,
    out: Annotated[Path, Parameter(help="The JSON Lines file to write.")],
    options: SearchOptions = SearchOptions(),
    secret: Annotated[
        Path | None,
        Parameter(help=f"The file whose secret selects the replacements. Default: {SECRET_FILE} beside --out."),
    ] = None,
    device: Annotated[str, Parameter(help="The classifier's device. `auto` takes a GPU if there is one.")] = "auto",
    offline: Annotated[bool, Parameter(help="Use only folders and the local Hub cache.")] = False,
    set_: Annotated[
        tuple[str, ...], Parameter(name="--set", help="A setting of [data], such as data.group_column=mrn. Repeatable.")
    ] = (),
    format: Format = "table",
) -> None:
    """Replace names and numbers in your records with invented ones.

    Finds names, phone numbers, e-mail and street addresses, dates of birth, and record, account and card numbers, and
    writes records that train as they are. The worker does this by itself, so you need the command only for a custom
    training script, or to have a file. A private folder beside --out gets the original values and a page for review.
    After an interruption, the same command goes on.

    The result is still personal data, and some identifiers will be missed. No record leaves this machine.
    """
    set_up_logs("text", "warning")
    progress_log.setLevel("INFO")
    names = [name for name in dict.fromkeys(options.classifier) if name != NO_CLASSIFIER]
    if names and NO_CLASSIFIER in options.classifier:
        raise ConfigError(f"--classifier {NO_CLASSIFIER} cannot be combined with another classifier")
    if other := next((each for each in set_ if not each.strip().startswith("data.")), None):
        raise ConfigError(f"--set {other}: only the settings of [data] apply, such as data.group_column=mrn")
    given = [
        f"data.train={json.dumps(data, ensure_ascii=False)}",
        'model.path="?"',
        f"model.device={json.dumps(device)}",
    ]
    config = settings_of(
        WorkerConfig, None, overrides=[*set_, *given, f"model.offline={str(offline).lower()}"], environ={}
    )
    if config.data.opt_out or config.data.test:
        raise ConfigError("data.test and data.opt_out belong to the worker; run this command once for each file")
    try:
        from raflora.worker.deidentification import run  # noqa: PLC0415 # needs the worker extra

        job = _job(config, out, secret or out.with_name(SECRET_FILE), options)
        checked = run.check(job, _tracked)
        report = run.deidentify(job, checked, [_classifier(name, config.model) for name in names], _tracked)
    except ModuleNotFoundError as error:
        raise ConfigError(f"raflora deidentify needs {error.name}: pip install 'raflora[worker]'") from None
    except DataError as error:
        raise ConfigError(str(error)) from None
    if format == "json":
        print(json.dumps({**asdict(report), "limits": NOT_ANONYMOUS}, indent=2))
    else:
        _print(report)


def _job(config: WorkerConfig, out: Path, secret: Path, options: SearchOptions) -> Job:
    from raflora.worker.deidentification import detection, input_records, lexicon, run, value_lists  # noqa: PLC0415

    lexicon.check_locale(options.locale)
    listed, num_short = value_lists.listed_values(options.list_)
    search = detection.Search(listed, value_lists.kept_values(options.keep), options.locale)
    records = input_records.open_input(config.data, list(split_commas(options.columns)), offline=config.model.offline)
    short = f"{num_short:,} listed values are too short to be searched for: a number needs 4 characters, and a name 2."
    return run.Job(records, out, secret, search, [short] if num_short else [], options.independent)


def _classifier(name: str, model: ModelConfig) -> Classifier:
    load_libraries("search for names")
    from raflora.worker.trainer.site_identifiers import classifier_named  # noqa: PLC0415 # torch is slow to import
    from raflora.worker.trainer.tasks.task import ModelError  # noqa: PLC0415

    if name == DEFAULT_CLASSIFIER and not model.offline:
        hint(f"Looking up {name}; its first use downloads 2.8 GB ...")
    try:
        return classifier_named(name, model)
    except ModelError as error:
        raise ConfigError(
            f"--classifier {error}\nPass a copy of its folder with --classifier FOLDER, or search with patterns and "
            f"lists alone with --classifier {NO_CLASSIFIER}."
        ) from None


def _tracked(rows: Iterable[Row], doing: str, total: int | None) -> Iterator[Row]:
    """Show a bar on a terminal, and otherwise a line now and then."""
    if stderr_console().is_terminal:
        return with_bar(rows, doing, total, speed_seconds=600)
    return with_progress(rows, doing, total=total)


def _print(report: Report) -> None:
    total = sum(report.replaced.values())
    print(
        f"Replaced {total:,} identifier(s) in {report.changed_records:,} of {report.records:,} record(s), "
        f"and wrote {plain(report.out)}."
    )
    sections: Sequence[tuple[str, Sequence[str]]] = [
        ("replaced", [f"{kind.plural}: {count:,}" for kind, count in report.replaced.items() if count]),
        ("kept", [f"as your organization's own: {kinds_in_words(report.kept)}"] if report.kept else []),
        *((heading, [words]) for heading, words in report.method()),
        ("review", [f"{report.page} shows what was kept, unclear values, suspected misses and examples"]),
        ("private", [f"{report.originals} holds the original values; `raflora delete-texts` deletes them"]),
        ("secret", [f"{report.secret}{' is new' * report.is_new_secret}; a rerun and your test file need it"]),
        ("limits", [*(f"! {note}" for note in report.notes), f"! {NOT_ANONYMOUS}"]),
        ("next", [f"read the page, and then join with --data {shlex.quote(report.out)}"]),
    ]
    for heading, lines in sections:
        print_section(heading, map(plain, lines))
