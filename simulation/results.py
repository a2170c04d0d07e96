"""The results of simulated runs as tidy tables: one observation per row and one row type per file.

Every row starts with the key of its run. This module does not train or plot.
"""

import csv
import io
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import MISSING, dataclass, field, fields, replace
from operator import add, attrgetter
from pathlib import Path
from typing import Any, get_type_hints

from raflora.common.errors import ConfigError
from raflora.common.system.durable import write_durably

POOLED = "pooled"  # the method of a run that trains on all records in one place
ALONE = "alone"  # local-only: the method of such a run, and the choice of a client that gained nothing by federating
WITHOUT_FEDERATION = frozenset({ALONE, POOLED})  # the methods of runs that have no rounds


@dataclass(frozen=True, order=True)
class RunKey:
    """The identifier of one run in an experiment."""

    stage: str  # "same": the experiment's learning rate; "tuning": the grid; "best": the arm's tuned learning rate
    arm: str
    learning_rate: float
    decay: str
    seed: int


@dataclass(frozen=True)
class RunRow:
    """The outcome of one run."""

    key: RunKey
    method: str
    status: str  # "finished"; "diverged: ..." after non-finite values; "stopped: ..." if too few clients responded
    rounds: int  # published rounds
    smallest_rank: int
    global_rank: int
    download_bytes: int  # to all clients, over all rounds
    upload_bytes: int
    forecast_factor: float  # per-round decay of the energy above the smallest rank, under rank-agnostic averaging
    initial_energy_ratio: float  # the theorem's C = (1 - rho) / rho, from the first round with nonzero energy
    seconds: float
    cpu_seconds: float = field(default=math.nan, compare=False)  # without evaluations; NaN if not measured


@dataclass(frozen=True)
class RoundRow:
    """One published round."""

    key: RunKey
    round: int
    learning_rate_now: float
    train_loss: float  # mean over the round's clients, weighted by num_examples; NaN in a private federation
    contributors: int
    rho: float
    effective_rank: float
    rank_99: int
    energy: float
    norm: float
    energy_lost: float
    download_bytes: int
    upload_bytes: int


@dataclass(frozen=True)
class PartitionRow:
    """One rank partition after one round."""

    key: RunKey
    round: int
    low: int
    high: int
    energy_share: float
    contributors: int
    effective_contributors: float


@dataclass(frozen=True)
class AccuracyRow:
    """One evaluation of the global adapter, truncated to a rank."""

    key: RunKey
    round: int
    split: str  # "validation" (all clients' validation splits combined) or "test"
    rank: int
    accuracy: float
    loss: float
    num_examples: int
    # A classifier's loss at the temperature that is best on the validation split. NaN if none was fitted.
    calibrated_loss: float = field(default=math.nan, compare=False)

    @property
    def exported_loss(self) -> float:
        """The loss of the model as it would be exported, which is with its temperature if it has one."""
        return self.loss if math.isnan(self.calibrated_loss) else self.calibrated_loss


@dataclass(frozen=True)
class GainRow:
    """One client's final accuracies on its own test split, which is excluded from all training."""

    key: RunKey
    client: str
    rank: int
    num_examples: int  # training examples
    num_test: int
    alone: float  # local-only training from the original base model, the best of the attempts in baseline.py
    together: float  # the global adapter as the client receives it
    home: float  # the personalized adapter: `fine_tuned` or `class_prior`, as `personalization` says
    together_give_or_take: float  # half-width of the 95 % confidence interval of together - alone
    home_give_or_take: float  # half-width of the 95 % confidence interval of home - alone
    kept: str  # the adapter selected on the client's validation split: "alone", "together" or "home"
    personalization: str = "fine-tuning"  # or "class-prior", if that scored higher on the validation split
    # NaN if not measured. Comparisons leave them out, because NaN differs from itself.
    fine_tuned: float = field(default=math.nan, compare=False)  # the global adapter after local fine-tuning
    class_prior: float = field(default=math.nan, compare=False)  # the global adapter with the client's class prior


Row = RunRow | RoundRow | PartitionRow | AccuracyRow | GainRow


@dataclass(frozen=True)
class Results:
    """All rows of a results folder, or of one run."""

    runs: tuple[RunRow, ...] = ()
    rounds: tuple[RoundRow, ...] = ()
    partitions: tuple[PartitionRow, ...] = ()
    accuracy: tuple[AccuracyRow, ...] = ()
    gains: tuple[GainRow, ...] = ()  # empty unless the experiment sets home.test

    def __add__(self, other: Results) -> Results:
        return Results(*map(add, vars(self).values(), vars(other).values(), strict=True))

    def of_stage(self, stage: str) -> Results:
        """Return the rows of one stage."""
        return self._filter(lambda key: key.stage == stage)

    def of_key(self, key: RunKey) -> Results:
        """Return the rows of one run."""
        return self._filter(lambda other: other == key)

    def renamed(self, key: RunKey) -> Results:
        """Return the same rows under another run's key."""
        return Results(*(tuple(replace(row, key=key) for row in rows) for rows in vars(self).values()))

    def _filter(self, wanted: Callable[[RunKey], bool]) -> Results:
        return Results(*(tuple(row for row in rows if wanted(row.key)) for rows in vars(self).values()))

    def tables(self) -> Iterator[tuple[type[Row], tuple[Row, ...]]]:
        """Yield each row type with its rows; GainRow only if there are any."""
        for kind, rows in zip(FILE_NAMES, vars(self).values(), strict=True):
            if rows or kind is not GainRow:
                yield kind, rows


FILE_NAMES: Mapping[type[Row], str] = {  # in the order of the fields of Results
    RunRow: "runs.csv",
    RoundRow: "rounds.csv",
    PartitionRow: "partitions.csv",
    AccuracyRow: "accuracy.csv",
    GainRow: "gains.csv",
}


def header_of(kind: type[Row]) -> tuple[str, ...]:
    """Return the column names of a row type: the run's key, then the other fields in order."""
    return tuple(name for name, _ in _columns(kind))


def values_of(row: Row) -> tuple[str | int | float, ...]:
    """Return a row's values in the order of its header."""
    key, *values = vars(row).values()
    return (*vars(key).values(), *values)


def write_rows(path: Path, kind: type[Row], rows: Iterable[Row]) -> None:
    """Write a CSV file durably. `read_rows` restores every value exactly, including floats."""
    text = io.StringIO(newline="")
    # Quote every string, so that a reason that contains a line break stays in one field.
    writer = csv.writer(text, lineterminator="\n", quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(header_of(kind))
    writer.writerows(values_of(row) for row in rows)
    write_durably(path, text.getvalue().encode())


def read_rows[AnyRow: (RunRow, RoundRow, PartitionRow, AccuracyRow, GainRow)](
    path: Path, kind: type[AnyRow]
) -> tuple[AnyRow, ...]:
    """Read the rows of a CSV file; a missing file has none. Raises ConfigError if the file has another format."""
    if not path.is_file():
        return ()
    columns = _columns(kind)
    names = [name for name, _ in columns]
    width = len(fields(RunKey))
    rows = []
    with path.open(encoding="utf-8", newline="") as file:
        reader = csv.reader(file)
        found = next(reader, [])
        if found == names[: len(names) - sum(each.default is not MISSING for each in fields(kind))]:
            # A stored table may lack all the columns with a default.
            columns = columns[: len(found)]
            names = found
        if found != names:
            raise ConfigError(f"{path}: its columns are {', '.join(found) or 'none'}; expected {', '.join(names)}")
        for texts in reader:
            try:
                values = [convert(text) for (_, convert), text in zip(columns, texts, strict=True)]
            except ValueError:
                raise ConfigError(f"{path}, line {reader.line_num}: not a row of {', '.join(names)}") from None
            rows.append(kind(RunKey(*values[:width]), *values[width:]))
    return tuple(rows)


def read_results(folder: Path) -> Results:
    """Read the CSV files of a folder, treating a missing file as empty."""
    files: Mapping[Any, str] = FILE_NAMES
    return Results(*(read_rows(folder / name, kind) for kind, name in files.items()))


def write_results(results: Results, folder: Path) -> None:
    """Write runs.csv, rounds.csv, partitions.csv, accuracy.csv and, if measured, gains.csv, sorted by run."""
    for kind, rows in results.tables():
        write_rows(folder / FILE_NAMES[kind], kind, sorted(rows, key=attrgetter("key")))
    if not results.gains:
        (folder / FILE_NAMES[GainRow]).unlink(missing_ok=True)  # left over from other settings


def write_parquet(results: Results, folder: Path) -> None:
    """Write the result tables as Parquet. Raises ConfigError without pyarrow, or if another file has their name."""
    try:
        import pyarrow.parquet  # noqa: PLC0415 - optional dependency
    except ModuleNotFoundError as error:
        raise ConfigError(f'--parquet needs {error.name}: pip install "raflora[science]"') from None
    folder.mkdir(parents=True, exist_ok=True)
    arrow_types = {str: pyarrow.string(), int: pyarrow.int64(), float: pyarrow.float64()}
    for kind, rows in results.tables():
        schema = pyarrow.schema([(name, arrow_types[convert]) for name, convert in _columns(kind)])
        ordered = (values_of(row) for row in sorted(rows, key=attrgetter("key")))
        table = pyarrow.Table.from_pylist([dict(zip(schema.names, each, strict=True)) for each in ordered], schema)
        path = (folder / FILE_NAMES[kind]).with_suffix(".parquet")
        if path.exists() and not _is_parquet_table(path):
            raise ConfigError(f"{path}: exists, and this command did not write it; delete it or choose another --out")
        pyarrow.parquet.write_table(table, path)


def _is_parquet_table(path: Path) -> bool:
    """Return whether the file is a Parquet table whose rows start with a run's key."""
    import pyarrow.parquet  # noqa: PLC0415

    key = [each.name for each in fields(RunKey)]
    try:
        return bool(pyarrow.parquet.read_schema(path).names[: len(key)] == key)
    except pyarrow.ArrowInvalid:
        return False


def _columns(kind: type[Row]) -> tuple[tuple[str, type], ...]:
    """Return the column names and types (str, int or float) of a flattened row."""
    types = get_type_hints(RunKey) | get_type_hints(kind)
    names = [each.name for each in (*fields(RunKey), *fields(kind)[1:])]
    return tuple((name, types[name]) for name in names)
