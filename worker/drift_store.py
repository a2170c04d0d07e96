"""The files of drift correction (common/lora/drift.py) in a worker's state folder.

    drift/LINEAGE-ROUND.safetensors    the site's result of a round, for the last two rounds that it trained
    drift/drift.safetensors            the drift of the current round, which the trainer reads

They never leave the site. If one is missing or damaged, the site trains that round without a correction.
"""

import shutil
from dataclasses import dataclass
from pathlib import Path

import structlog

from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors
from raflora.common.lora.codec import Layout, decode, digest_of, encode
from raflora.common.lora.drift import drift_of, local_result, received_factors
from raflora.common.system.durable import write_durably
from raflora.worker.context import JoinTerms
from raflora.worker.messages import Task
from raflora.worker.trainer.model.task_files import read_remainder, read_slice
from raflora.worker.trainer_protocol import Train

_FOLDER = "drift"

log = structlog.get_logger()


def delete_drift_files(state_dir: Path) -> None:
    """Free the disk space once the federation has finished."""
    shutil.rmtree(state_dir / _FOLDER, ignore_errors=True)


@dataclass(frozen=True)
class DriftStore:
    """The drift files of one training task. The methods block."""

    state_dir: Path
    terms: JoinTerms
    task: Task

    def prepare(self, request: Train) -> str:
        """Write this round's drift and return its path, or "" if the site has no result of the round before."""
        before = self.task.round - 1
        layout = Layout(AdapterSpec(self.terms.spec.modules, ()), self.terms.global_rank)
        path = self._folder / "drift.safetensors"
        try:
            result = decode(self._result_path(before).read_bytes(), layout, f"the result of round {before}")
            path.write_bytes(
                encode(Adapter({}, drift_of(self._received(request), result.modules, self.task.plan.recipe)))
            )
        except FileNotFoundError:
            return ""
        except (OSError, RafloraError) as error:
            log.warning("training without drift correction in this round", error=str(error))
            return ""
        return str(path)

    def keep(self, request: Train) -> None:
        """Store this round's result. The one before it stays, so that another attempt gives the same update."""
        update = decode(Path(request.update_path).read_bytes(), self.terms.update_layout(request.lora_rank), "update")
        kept = self._result_path(self.task.round), self._result_path(self.task.round - 1)
        content = encode(Adapter(local_result(self._received(request), update.tensors), {}))
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            for path in set(self._folder.iterdir()).difference(kept):
                path.unlink()
            write_durably(kept[0], content)
        except (OSError, RafloraError) as error:  # the update itself is on disk and can still be sent
            log.warning("the next round will train without drift correction", error=str(error))

    @property
    def _folder(self) -> Path:
        return self.state_dir.absolute() / _FOLDER

    def _result_path(self, number: int) -> Path:
        """Return a path that changes with each rollback, after which the site's results no longer apply."""
        lineage = digest_of(f"{self.terms.manifest_digest} {self.task.discarded_rounds}".encode())
        return self._folder / f"{lineage[:16]}-{number}.safetensors"

    def _received(self, request: Train) -> dict[str, Factors]:
        own, remainder = read_slice(request, self.terms.spec), read_remainder(request, self.terms.spec)
        return received_factors(own, remainder, scaling=request.scaling)
