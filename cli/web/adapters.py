"""Adapter downloads: the output of `raflora export`, zipped once and shared by all browsers.

The export runs in a subprocess so that the server stays small: it needs numpy and holds the full adapter in memory.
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
from typing import Any

from raflora.cli.web.follower import CoordinatorEndpoint
from raflora.common.system.environment import current_environment

EXPORT_SECONDS = 900.0
_MAX_EXPORTS = 4  # older exports are kept so that links in open browser tabs stay valid


class ExportFailed(Exception):
    """The export failed. The message gives the reason."""


@dataclass(frozen=True)
class ExportedAdapter:
    """A zipped adapter and the code that loads it."""

    path: Path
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
    """A cache of exported adapters in a temporary folder. Call `close` to delete them."""

    def __init__(self, source: CoordinatorEndpoint) -> None:
        self._source = source
        self._lock = Lock()
        self._folder = tempfile.TemporaryDirectory(prefix="raflora-web-")
        self._exports: dict[str, ExportedAdapter] = {}  # by digest of the global adapter
        self._unevaluated: set[str] = set()  # exported before the evaluation, which may bring a temperature

    def kept(self, digest: str) -> ExportedAdapter | None:
        """Return the cached export of an adapter, or None if it was never exported or has been evicted."""
        return self._exports.get(digest)

    def export(self, digest: str, federation: str, *, best: bool, is_evaluated: bool = True) -> ExportedAdapter:
        """Return the export of an adapter, creating it if needed. Concurrent callers wait for the same export.

        If a newer adapter was published in the meantime, the newer one is exported and cached under its own digest.
        Raises ExportFailed if the export fails or times out.
        """
        with self._lock:
            if digest in self._exports and not (is_evaluated and digest in self._unevaluated):
                return self._exports[digest]
            exported = self._export(digest, re.sub(r"[^A-Za-z0-9_-]", "_", federation), best=best)
            if same := self._exports.pop(exported.digest, None):
                same.path.unlink(missing_ok=True)
            self._exports[exported.digest] = exported
            is_final = is_evaluated and exported.digest == digest
            (self._unevaluated.discard if is_final else self._unevaluated.add)(exported.digest)
            for old in list(self._exports)[:-_MAX_EXPORTS]:
                self._exports.pop(old).path.unlink(missing_ok=True)
            return exported

    def close(self) -> None:
        """Delete all exports."""
        self._folder.cleanup()

    def _export(self, digest: str, name: str, *, best: bool) -> ExportedAdapter:
        with tempfile.TemporaryDirectory(dir=self._folder.name) as inner:
            folder = Path(inner) / name
            command = [sys.executable, "-P", "-m", "raflora.cli.main", "export", str(folder), "--format", "json"]
            command += ["--best"] if best else []
            try:
                done = subprocess.run(
                    [*command, *self._flags()],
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
            descriptor, path = tempfile.mkstemp(suffix=".zip", dir=self._folder.name)
            # Weights compress poorly, so the archive is not compressed.
            with open(descriptor, "wb") as file, zipfile.ZipFile(file, "w") as archive:
                for part in sorted(folder.rglob("*")):
                    archive.write(part, part.relative_to(folder.parent))
            report = json.loads(done.stdout)
            return ExportedAdapter(Path(path), report["adapter_digest"] or digest, name, report)

    def _flags(self) -> list[str]:
        """Return the flags that connect `raflora export` to the same coordinator with the same identity."""
        tls = self._source.tls
        if tls is None:
            return ["--coordinator", self._source.address, "--insecure"]
        files = {"--ca-file": tls.ca_file, "--certificate-file": tls.certificate_file, "--key-file": tls.key_file}
        given = [str(word) for flag, path in files.items() if path for word in (flag, path)]
        return ["--coordinator", self._source.address, *given]
