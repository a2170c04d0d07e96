"""The warning for a site that has trained on its original records, and now reads those of `raflora deidentify`."""

import structlog

from raflora.worker.data.site.splitting import SiteHistory, SiteSplit
from raflora.worker.data.site.used_records import UsedRecords
from raflora.worker.data.source import Source
from raflora.worker.readers.seal import is_sealed

log = structlog.get_logger()


def warn_replaced_after_training(split: SiteSplit, history: SiteHistory, train: Source | None) -> tuple[str, ...]:
    """Warn if trained records are missing from such a file, and return the same as a line for the site."""
    if train is None or not any(map(is_sealed, train.files)):
        return ()
    if not UsedRecords(split.rule, history.state_dir).num_missing([*split.train, *split.test]):
        return ()
    why = "this site has trained on records that are not in it as they were, so the adapter can still repeat those"
    if train.config.test is None and not train.config.has_groups:
        why += "; the test split follows the text, so it may now hold trained records, and its scores may be too good"
    why += "; only a new federation starts without the original identifiers"
    log.warning("the data was de-identified after training", file=train.name, why=why)
    return (f"{train.name} was de-identified after training: {why}",)
