"""The output of `raflora export`, as text or JSON. All functions are pure."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from raflora.cli.results.card import ExportDetails
from raflora.cli.results.layer_check import LayerCheck
from raflora.cli.results.origin import Origin
from raflora.cli.results.privacy_section import privacy_facts, privacy_tables
from raflora.cli.support.formatting import plain
from raflora.common.text.formatting import human_bytes

_WEIGHTS = ".safetensors"


@dataclass(frozen=True)
class Usage:
    """Instructions for using an exported folder, as lines that can be pasted."""

    load: tuple[str, ...]  # Python code
    serve: tuple[str, ...] = ()  # shell commands; empty unless requested
    warnings: tuple[str, ...] = ()


@dataclass(frozen=True)
class ExportResult:
    """A completed export."""

    folder: Path
    files: Sequence[str]  # relative paths of the files that this export wrote
    origin: Origin
    details: ExportDetails
    use: Usage
    layers: LayerCheck | None = None  # None if no files were written


def lines_of(made: ExportResult) -> list[str]:
    """Return the lines of the text report."""
    origin = made.origin
    details = made.details
    padded = "" if details.written_rank == details.rank else f", padded to {details.written_rank}"
    size = human_bytes(sum(size for name, size in _sizes(made).items() if name.endswith(_WEIGHTS)))
    what = f"merged, {details.dtype}, {size}" if details.place.merged else size
    return [
        f"{made.folder}: round {origin.round}, rank {details.rank}{padded}, {what}",
        f"trained on {plain(origin.base_model)}, weights sha256 {plain(origin.base_model_digest)}",
        *([made.layers.summary] if made.layers else []),
        *(f"  {line}" for line in made.use.load),
        *made.use.warnings,
        *made.use.serve,
    ]


def as_json(made: ExportResult) -> dict[str, Any]:
    """Return the JSON report. Digests are SHA-256, and empty if unknown."""
    origin = made.origin
    details = made.details
    return {
        "folder": str(made.folder),
        "federation": origin.federation,
        "round": origin.round,
        "rank": details.rank,
        "written_rank": details.written_rank,  # including zero padding
        "merged": details.place.merged,
        "dtype": details.dtype,
        "task": origin.task,
        "base_model": origin.base_model,
        "base_model_digest": origin.base_model_digest,
        "adapter_digest": origin.adapter_digest,  # of the global adapter, as `raflora rounds` shows it
        "weights_digest": details.weights_digest,  # of the exported file
        "files": [{"name": name, "size_bytes": size} for name, size in _sizes(made).items()],
        "load": list(made.use.load),
        "serve": list(made.use.serve),
        "warnings": list(made.use.warnings),
        "layer_check": asdict(made.layers) if made.layers else None,
        "privacy": {"facts": privacy_facts(origin), "tables": privacy_tables(origin)},
    }


def _sizes(made: ExportResult) -> dict[str, int]:
    return {name: (made.folder / name).stat().st_size for name in made.files}
