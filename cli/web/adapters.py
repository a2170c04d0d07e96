"""Adapter downloads: the output of `raflora export`, zipped.

A page only describes the adapter. Each download is an export of its own, of what is the latest or the best adapter at
that moment, and the coordinator records it in its action log. Both run in a subprocess so that the server stays small:
an export needs numpy and holds the whole adapter.
"""

import json
import re
import subprocess
import sys
import tempfile
import zipfile
from dataclasses import dataclass, replace
from pathlib import Path
from threading import Lock
from typing import IO, Any

from raflora.cli.web.follower import CoordinatorEndpoint
from raflora.common.system.environment import current_environment

EXPORT_SECONDS = 900.0
_MAX_EXPORTS = 4  # older descriptions are kept so that links in open browser tabs stay valid


class ExportFailed(Exception):
    """The export failed. The message gives the reason."""


@dataclass(frozen=True)
class ExportedAdapter:
    """The description of an adapter's download, and the code that loads it."""

    digest: str  # of the exported global adapter
    folder: str  # the top-level folder in the archive
    report: dict[str, Any]  # the output of `raflora export --format json`
    is_best: bool = False  # offered as the best adapter, and not as the latest
    edition: str = ""  # of the status in which it was described

    @property
    def load(self) -> list[str]:
        """The Python lines that load the adapter, to be run next to the unpacked folder."""
        return [line.replace(self.report["folder"], self.folder) for line in self.report["load"]]

    @property
    def name(self) -> str:
        """The file name of the download."""
        return f"{self.folder}-round-{self.report['round']}.zip"


class ExportCache:
    """The descriptions of the adapters on offer, and their downloads. Call `close` to delete its temporary folder."""

    def __init__(self, source: CoordinatorEndpoint) -> None:
        self._source = source
        self._lock = Lock()
        self._exporting = Lock()
        self._folder = tempfile.TemporaryDirectory(prefix="raflora-web-")
        self._exports: dict[tuple[str, bool], ExportedAdapter] = {}  # by the global adapter's digest and `is_best`

    def kept(self, digest: str, *, best: bool = False) -> ExportedAdapter | None:
        """Return the cached description of an adapter, or None if it was never described or has been evicted."""
        return self._exports.get((digest, best))

    def export(self, digest: str, federation: str, *, best: bool, edition: str = "") -> ExportedAdapter:
        """Offer an adapter for download and return its description, which holds until the `edition` changes.

        Concurrent callers wait for the same one. If a newer adapter was published in the meantime, the newer one is
        described and cached under its own digest. Raises ExportFailed if that fails or times out.
        """
        with self._lock:
            if (known := self.kept(digest, best=best)) and known.edition == edition:
                return known
            name = re.sub(r"[^A-Za-z0-9_-]", "_", federation)
            report = self._run("raflora.cli.web.describe", f"{self._folder.name}/{name}", *["--best"] * best)
            offer = ExportedAdapter(report["adapter_digest"] or digest, name, report, best, edition)
            self._exports.pop((offer.digest, best), None)
            self._exports[offer.digest, best] = offer
            for old in list(self._exports)[:-_MAX_EXPORTS]:
                del self._exports[old]
            return offer

    def download(self, offer: ExportedAdapter) -> tuple[str, IO[bytes]]:
        """Export what is now in the offer's place, one at a time, and return the archive's name and open file.

        A rollback may have discarded the offered round since. Raises ExportFailed.
        """
        which = ["--best"] if offer.is_best else ["--round", "0"]
        with self._exporting, tempfile.TemporaryDirectory(dir=self._folder.name) as inner:
            folder = Path(inner) / offer.folder
            try:
                report = self._run("raflora.cli.main", "export", str(folder), "--format", "json", *which)
            except ExportFailed as error:  # a browser cannot add a flag
                command = rf"run `raflora export FOLDER {' '.join(which)} \1`"
                raise ExportFailed(re.sub(r"add (--accept \S+(?: --accept \S+)*)", command, str(error))) from None
            # Weights compress poorly, so the archive is not compressed.
            with zipfile.ZipFile(path := Path(inner) / replace(offer, report=report).name, "w") as archive:
                for part in sorted(folder.rglob("*")):
                    archive.write(part, part.relative_to(inner))
            return path.name, path.open("rb")

    def close(self) -> None:
        """Delete the temporary folder."""
        self._folder.cleanup()

    def _run(self, module: str, *arguments: str) -> dict[str, Any]:
        try:
            done = subprocess.run(
                [sys.executable, "-P", "-m", module, *arguments, *self._flags()],
                capture_output=True,
                text=True,
                env=current_environment(),
                timeout=EXPORT_SECONDS,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise ExportFailed(f"the export did not finish within {EXPORT_SECONDS:.0f} s") from None
        if done.returncode:
            raise ExportFailed(done.stderr.strip() or f"raflora export exited with status {done.returncode}")
        report: dict[str, Any] = json.loads(done.stdout)
        return report

    def _flags(self) -> list[str]:
        """Return the flags that connect `raflora export` to the same coordinator with the same identity."""
        tls = self._source.tls
        if tls is None:
            return ["--coordinator", self._source.address, "--insecure"]
        if self._source.identity:  # which also leads to the operator's copy of the base model
            return ["--coordinator", self._source.address, "--identity", self._source.identity]
        files = {"--ca-file": tls.ca_file, "--certificate-file": tls.certificate_file, "--key-file": tls.key_file}
        given = [str(word) for flag, path in files.items() if path for word in (flag, path)]
        return ["--coordinator", self._source.address, *given]
