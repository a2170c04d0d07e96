"""Adapter downloads: the output of `raflora export`, zipped.

A page only describes the adapter. Each download is an export of its own, which the coordinator records in its action
log. Both run in a subprocess so that the server stays small: an export needs numpy and holds the whole adapter.
"""

import json
import re
import subprocess
import sys
import tempfile
import zipfile
from dataclasses import dataclass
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
        self._exports: dict[str, ExportedAdapter] = {}  # by digest of the global adapter
        self._unevaluated: set[str] = set()  # described before the evaluation, which changes the warnings

    def kept(self, digest: str) -> ExportedAdapter | None:
        """Return the cached description of an adapter, or None if it was never described or has been evicted."""
        return self._exports.get(digest)

    def export(self, digest: str, federation: str, *, best: bool, is_evaluated: bool = True) -> ExportedAdapter:
        """Offer an adapter for download and return its description. Concurrent callers wait for the same one.

        If a newer adapter was published in the meantime, the newer one is described and cached under its own digest.
        Raises ExportFailed if that fails or times out.
        """
        with self._lock:
            if digest in self._exports and not (is_evaluated and digest in self._unevaluated):
                return self._exports[digest]
            name = re.sub(r"[^A-Za-z0-9_-]", "_", federation)
            report = self._run("raflora.cli.web.describe", f"{self._folder.name}/{name}", *["--best"] * best)
            offer = ExportedAdapter(report["adapter_digest"] or digest, name, report)
            self._exports.pop(offer.digest, None)
            self._exports[offer.digest] = offer
            is_final = is_evaluated and offer.digest == digest
            (self._unevaluated.discard if is_final else self._unevaluated.add)(offer.digest)
            for old in list(self._exports)[:-_MAX_EXPORTS]:
                del self._exports[old]
            return offer

    def download(self, offer: ExportedAdapter) -> IO[bytes]:
        """Export the adapter, one at a time, and return its open archive. Raises ExportFailed."""
        which = ["--round", str(number)] if (number := offer.report["round"]) else ["--initial"]
        with self._exporting, tempfile.TemporaryDirectory(dir=self._folder.name) as inner:
            folder = Path(inner) / offer.folder
            try:
                self._run("raflora.cli.main", "export", str(folder), "--format", "json", *which)
            except ExportFailed as error:  # a browser cannot add a flag
                command = f"run: raflora export FOLDER {' '.join(which)} --accept"
                raise ExportFailed(str(error).replace("add --accept", command)) from None
            # Weights compress poorly, so the archive is not compressed.
            with zipfile.ZipFile(path := Path(inner) / offer.name, "w") as archive:
                for part in sorted(folder.rglob("*")):
                    archive.write(part, part.relative_to(inner))
            return path.open("rb")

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
        files = {"--ca-file": tls.ca_file, "--certificate-file": tls.certificate_file, "--key-file": tls.key_file}
        given = [str(word) for flag, path in files.items() if path for word in (flag, path)]
        return ["--coordinator", self._source.address, *given]
