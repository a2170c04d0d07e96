"""The replacement of identifiers in the trainer: whether it applies, its secret and classifiers, and its files.

identifiers.secret      selects the invented values, so it is never deleted
identifiers.html        the page for the site's review, which shows original values
identifier-predictions  the classifiers' predictions, without text
identifiers.searched    a stamp of the data that was searched last
"""

from collections.abc import Sequence, Set
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path

import structlog

from raflora.common.errors import ConfigError, TooBusy
from raflora.common.system.durable import write_durably
from raflora.common.tasks import Input, task_spec
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import Reading, sources_of
from raflora.worker.data.prepared_copy import preparing_alone
from raflora.worker.data.site.splitting import SiteHistory, SiteSplit
from raflora.worker.deidentification.classifier import TokenClassifier
from raflora.worker.deidentification.detection import Search
from raflora.worker.deidentification.lexicon import check_locale
from raflora.worker.deidentification.phrases import Phrases
from raflora.worker.deidentification.prediction_cache import Classifier
from raflora.worker.deidentification.private_folder import (
    ORIGINALS_FILE,
    SITE_PAGE_FILE,
    create_secret,
    private_folders_in,
    read_secret,
)
from raflora.worker.deidentification.report import UNTRUE
from raflora.worker.deidentification.sealed_files import SealedFiles, sealed_among
from raflora.worker.deidentification.site_report import lines_of, site_page
from raflora.worker.deidentification.site_search import SiteSearch
from raflora.worker.deidentification.value_lists import kept_values, listed_values
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.readers.source_digest import files_stamp
from raflora.worker.trainer.accelerator import limit_memory
from raflora.worker.trainer.model.base_model import device_of, resolve_folder, set_current_gpu
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import Detectors

_SECRET_FILE = "identifiers.secret"  # noqa: S105
_PREDICTIONS_FILE = "identifier-predictions"
_SEARCHED_FILE = "identifiers.searched"
_NO_SECRET = bytes(32)  # for data that belongs to no worker
_SEALED = "`raflora deidentify` wrote {count:,} of the records, so they are not replaced again"
_CHOSEN = "! identifiers are trained as they are (data.replace_identifiers = false), so every site can read them"
_NONE_IS_TRUE = (
    "! no training record would be left, so they stay with those words replaced and not taught: this site teaches "
    "almost nothing"
)
_OLDER_SITE = (
    "! identifiers are trained as they are, since this site began so; to replace them from now on: --set "
    "data.replace_identifiers=true"
)

log = structlog.get_logger()


@dataclass(frozen=True)
class SiteIdentifiers:
    """The identifiers in one site's data."""

    data: DataConfig
    model: ModelConfig  # whose device the classifiers use
    reading: Reading
    history: SiteHistory
    has_budget: bool = False  # then no record's treatment may depend on another person's, under any rule of the split

    @property
    def is_replacing(self) -> bool:
        """Whether the site's identifiers are replaced."""
        chosen = self.data.replace_identifiers
        return self._may_repeat and (self.history.rule.replaces_identifiers if chosen is None else chosen)

    @property
    def needs_search(self) -> bool:
        """Whether a classifier may have to search data that it has not seen."""
        if not (self.is_replacing and self.data.identifier_classifiers and self.history.state_dir):
            return False
        marker = self.history.state_dir / _SEARCHED_FILE
        return not marker.is_file() or marker.read_bytes() != self._stamp

    @property
    def history_for_split(self) -> SiteHistory:
        """The history with which the split knows whose records it divides."""
        return replace(self.history, mark_persons=self._marked) if self.is_replacing else self.history

    def inputs(self) -> list[Path]:
        """Return the files besides the records that decide the result. Raises DataError or ConfigError."""
        if not self.is_replacing:
            return []
        folders = [folder for file in self._files for folder in private_folders_in(str(file))]
        folders = [folder for folder in folders if (folder / ORIGINALS_FILE).is_file()]
        lists = (path.expanduser() for path in (self.data.public_values, self.data.personal_values) if path)
        return [*lists, *(folder / ORIGINALS_FILE for folder in folders), *filter(None, [self._secret_file()])]

    def rewrite(self, split: SiteSplit, folder: Path | None) -> tuple[SiteSplit, tuple[str, ...]]:
        """Replace the identifiers, write the page, and log what was done. See Rewrite. Raises DataError."""
        if not self._may_repeat:
            return split, ()
        rows = [one.row for one in (*split.train, *split.test)]
        num_sealed = sum(map(self._sealed.holds, rows))
        if self.is_replacing:
            try:
                split, lines = self._replaced(split, folder)
            except ConfigError as error:
                raise DataError(str(error)) from None
        else:
            lines = [_OLDER_SITE if self.data.replace_identifiers is None else _CHOSEN]
            if self.history.state_dir:
                (self.history.state_dir / SITE_PAGE_FILE).unlink(missing_ok=True)
        lines = [_SEALED.format(count=num_sealed)] * bool(num_sealed) + lines * (num_sealed < len(rows))
        for line in lines:
            log.info(line.removeprefix("! "))
        return split, tuple(lines)

    def lists(self, more: Detectors = Detectors()) -> Search:
        """Return the site's lists, with those of an audit's options. Raises DataError or ConfigError."""
        data = self.data
        check_locale(data.identifier_locale)
        listed, _ = listed_values([*_paths(data.personal_values), *map(Path, more.listed)])
        kept = kept_values([*_paths(data.public_values), *map(Path, more.kept)]).meanings
        return Search(listed, Phrases({**kept, **dict.fromkeys(self._sealed.kept, True)}), data.identifier_locale)

    def search(self, more: Detectors = Detectors()) -> SiteSearch:
        """Return the site's search, widened by an audit's options. Raises DataError or ConfigError."""
        data = self.data
        is_named = bool(data.identifier_classifiers) and "identifier_classifiers" in data.model_fields_set
        names = [*dict.fromkeys([*data.identifier_classifiers * (self.is_replacing or is_named), *more.classifiers])]
        secret = self._secret_file()
        return SiteSearch(
            data,
            self.reading.task,
            self.lists(more),
            read_secret(secret) if secret else _NO_SECRET,
            self._sealed,
            partial(_classifiers, names, self.model) if names else None,
            self.history.state_dir and self.history.state_dir / _PREDICTIONS_FILE,
            is_independent=self.has_budget,
            classifies_all=is_named or bool(more.classifiers),
            only_finds=task_spec(self.reading.task).input is Input.AUDIO,  # a transcript must match its recording
        )

    def _marked(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Return the records with the identifiers that the patterns find in `Row.withheld`."""
        try:
            with replace(self.search(), classifiers=None, only_finds=True).run(rows) as found:
                return [found.changed.get(number, row) for number, row in enumerate(rows)]
        except ConfigError as error:
            raise DataError(str(error)) from None

    def _replaced(self, split: SiteSplit, folder: Path | None) -> tuple[SiteSplit, list[str]]:
        if self.data.personal_values and self._sealed.originals:
            raise DataError(
                "data.personal_values: a file of `raflora deidentify` is not replaced again; pass the list to that "
                "command with --list, or train on the original file"
            )
        rows = [one.row for one in (*split.train, *split.test)]
        new = list(rows)
        unknown = []
        for number, row in enumerate(rows):
            if (withheld := self._sealed.withheld_of(row)) is None:
                unknown.append(number)
            else:
                new[number] = replace(row, withheld=withheld)
        site = self.search()
        with site.run([rows[number] for number in unknown], folder) as found:
            for number, row in found.changed.items():
                new[unknown[number]] = row
            if self.history.state_dir:
                self._store(self.history.state_dir, site_page(found, site) if unknown else b"")
            untrue = {unknown[number] for number in found.untrue}
            kept, lines = self._without(split.with_rows(new), untrue)
            return kept, [*lines_of(found, site), *lines]

    def _without(self, split: SiteSplit, untrue: Set[int]) -> tuple[SiteSplit, list[str]]:
        """Leave these records out. A site that has no other training records keeps them, so that it can take part."""
        rows = [one.row for one in (*split.train, *split.test)]
        kept = split.only([row for number, row in enumerate(rows) if number not in untrue])
        if kept.train or not split.train:
            return kept, []
        if self.has_budget:  # which does not cover that the other records decide
            raise DataError(f"data.train: all {UNTRUE.format(count=len(split.train))}")
        return replace(kept, train=split.train), [_NONE_IS_TRUE]

    def _store(self, state_dir: Path, page: bytes) -> None:
        """Write the page and the stamp. Training needs neither, so a full disk does not stop it."""
        (state_dir / SITE_PAGE_FILE).unlink(missing_ok=True)
        try:
            if page:
                write_durably(state_dir / SITE_PAGE_FILE, page, 0o600)
            write_durably(state_dir / _SEARCHED_FILE, self._stamp)
        except (OSError, TooBusy) as error:
            log.warning("the page of replaced identifiers cannot be written", why=str(error))

    @property
    def _may_repeat(self) -> bool:
        """Whether the model could repeat the records. An evaluator trains on none."""
        return task_spec(self.reading.task).writes_text and bool(self.data.train)

    @cached_property
    def _files(self) -> list[Path]:
        sources = filter(None, sources_of(self.data, self.reading.task, self.history.rule))
        return [file for source in sources for file in source.files if file.suffix.lower() in (".jsonl", ".ndjson")]

    @cached_property
    def _sealed(self) -> SealedFiles:
        return sealed_among(self._files, has_budget=self.has_budget)

    @cached_property
    def _stamp(self) -> bytes:
        sources = (self.data.train, self.data.test, self.data.personal_values)
        stamps = [files_stamp(str(Path(each).expanduser().absolute())) or each for each in sources if each]
        return ascii([stamps, self.data.model_dump(include={"identifier_classifiers"})]).encode()

    def _secret_file(self) -> Path | None:
        if (state_dir := self.history.state_dir) is None:
            return None
        if not (state_dir / _SECRET_FILE).exists():
            with preparing_alone(state_dir):  # the processes of a group must agree on it
                if not (state_dir / _SECRET_FILE).exists():
                    create_secret(state_dir / _SECRET_FILE)
        return state_dir / _SECRET_FILE


def classifier_named(name: str, model: ModelConfig) -> Classifier:
    """Fetch a classifier, which runs on the device of `model` if it fits there. Raises ModelError or ConfigError."""
    folder = resolve_folder(model.model_copy(update={"path": name, "revision": None}))
    if (device := device_of(model)).type != "cpu":
        set_current_gpu(device)
        limit_memory(device)
    return TokenClassifier(name, folder, device)


def _classifiers(names: Sequence[str], model: ModelConfig) -> list[Classifier]:
    try:
        return [classifier_named(name, model) for name in names]
    except ModelError as error:
        raise DataError(
            f"the classifier that finds the persons in these records is not available: {error}. Copy its "
            "folder to this machine and add --set 'data.identifier_classifiers=[\"FOLDER\"]', or accept the patterns "
            "alone, which miss rare names, with --set 'data.identifier_classifiers=[]'"
        ) from None


def _paths(path: Path | None) -> list[Path]:
    return [path.expanduser()] if path else []
