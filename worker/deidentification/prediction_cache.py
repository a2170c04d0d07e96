"""The classifiers' predictions on disk, by which an interrupted or repeated run goes on without computing them again.

The file is an SQLite table of keyed digests, each with offsets, labels and scores. It holds no text.
"""

import json
import sqlite3
from collections.abc import Sequence
from dataclasses import astuple
from hashlib import blake2b
from pathlib import Path
from typing import Protocol

from raflora.common.errors import ConfigError
from raflora.worker.deidentification.labels import Prediction


class Classifier(Protocol):
    """The interface of `TokenClassifier`, for modules that must load without torch."""

    name: str

    @property
    def ignored_labels(self) -> list[str]:
        """The entities that are not replaced."""

    @property
    def stamp(self) -> str:
        """A text that changes whenever the predictions may."""

    def reads(self, text: str) -> bool:
        """Return whether it can be relied on for words that are not in Latin letters."""

    def predict(self, texts: Sequence[str]) -> list[list[Prediction]]:
        """Return each text's marked tokens."""


class PredictionCache:
    """The united predictions of some classifiers."""

    def __init__(self, path: Path | None, secret: bytes, classifiers: Sequence[Classifier]) -> None:
        """Open or create the file. Without a path, the predictions stay in memory. Raises ConfigError."""
        self._path = path
        self._secret = secret
        self._classifiers = classifiers
        self._database = sqlite3.connect(path if path and classifiers else ":memory:")
        try:
            self._database.execute("CREATE TABLE IF NOT EXISTS predictions (key BLOB PRIMARY KEY, found TEXT)")
        except sqlite3.Error as error:
            self.close()
            raise self._failure(error) from None

    def predict(self, texts: Sequence[str]) -> list[list[Prediction]]:
        """Return each text's predictions, and store the new ones durably. Raises ConfigError."""
        found: list[list[Prediction]] = [[] for _ in texts]
        try:
            for classifier in self._classifiers:
                keys = [self._key(classifier, text) for text in texts]
                missing = {key: text for key, text in zip(keys, texts, strict=True) if self._stored(key) is None}
                if missing:
                    self._store(list(missing), classifier.predict(list(missing.values())))
                for own, key in zip(found, keys, strict=True):
                    own.extend(Prediction(*each) for each in json.loads(self._stored(key) or "[]"))
        except sqlite3.Error as error:
            raise self._failure(error) from None
        return found

    def close(self) -> None:
        """Close the file."""
        self._database.close()

    def _key(self, classifier: Classifier, text: str) -> bytes:
        return blake2b(f"{classifier.stamp}\0{text}".encode(), digest_size=16, key=self._secret).digest()

    def _stored(self, key: bytes) -> str | None:
        row = self._database.execute("SELECT found FROM predictions WHERE key = ?", (key,)).fetchone()
        return str(row[0]) if row else None

    def _store(self, keys: Sequence[bytes], predictions: Sequence[Sequence[Prediction]]) -> None:
        rows = [(key, json.dumps(list(map(astuple, own)))) for key, own in zip(keys, predictions, strict=True)]
        with self._database:
            self._database.executemany("INSERT OR REPLACE INTO predictions VALUES (?, ?)", rows)

    def _failure(self, error: sqlite3.Error) -> ConfigError:
        return ConfigError(f"{self._path}: {error}; free some disk space, or delete this file to start again")
