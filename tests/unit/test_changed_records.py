"""How a site notices that its test records have changed."""

from pathlib import Path

from raflora.worker.agent.tasks.evaluation import version_of
from raflora.worker.config import DataConfig
from raflora.worker.data.columns.checks import Table
from raflora.worker.data.references import references_of
from raflora.worker.data.site.record_keys import keyed_rows
from raflora.worker.data.site.splitting import SiteSplit
from raflora.worker.readers.rows import Row


def test_the_version_counts_changes_of_inputs_and_targets_only(tmp_path):
    def version(*records):
        config = DataConfig()
        rows = [Row("test", Path(), each) for each in records]
        split = SiteSplit(test=keyed_rows(Table("text-classification", ("0", "1"), rows, config)))
        return version_of(tmp_path, references_of(split, None, config, with_flashcards=False).test_digest)

    cough = {"text": "cough", "label": 0}
    rash = {"text": "rash", "label": 1}
    assert version(cough, rash) == version(rash | {"exported": "today", "label": "1"}, cough) == 0
    assert version(cough, rash | {"label": 0}) == 1
    assert version(cough) == version(cough) == 2
    assert version(cough, rash) == 3
