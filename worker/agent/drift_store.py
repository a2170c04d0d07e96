"""The files of drift correction (common/lora/drift.py) in a worker's state folder.

    drift/LINEAGE-ROUND.safetensors    the site's result of a round, for the last two rounds that it trained
    drift/drift.safetensors            the drift of the current round, which the trainer reads

They never leave the site. If one is missing or damaged, the site trains that round without a correction.
A result can take gigabytes, so it is read and written one module at a time.
"""

from dataclasses import dataclass
from functools import partial
from pathlib import Path

import structlog

from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, LazyFactors, ModuleShape
from raflora.common.lora.codec import (
    Layout,
    WireDtype,
    check_file,
    digest_of,
    encode,
    name_of_lora_A,
    name_of_lora_B,
    read_module,
    read_tensor,
)
from raflora.common.lora.core_matrix import name_of_core
from raflora.common.lora.drift import drift_of, local_result, received_factors
from raflora.common.lora.remainder import NO_REMAINDER, RemainderLayout, lazy_remainder
from raflora.common.system.durable import durable_file
from raflora.worker.agent.context import JoinTerms
from raflora.worker.agent.messages import Task
from raflora.worker.trainer_protocol import Train

DRIFT = "drift"

log = structlog.get_logger()


@dataclass(frozen=True)
class DriftStore:
    """The drift files of one training task. The methods block."""

    state_dir: Path
    terms: JoinTerms
    task: Task

    def prepare(self, request: Train) -> str:
        """Write this round's drift and return its path, or "" if the site has no result of the round before."""
        before = self._result_path(self.task.round - 1)
        layout = self._result_layout
        path = self._folder / "drift.safetensors"
        try:
            check_file(before, layout, f"the result of round {self.task.round - 1}")
            result = LazyFactors(layout.spec, lambda module: read_module(before, layout, module.name))
            path.write_bytes(encode(Adapter({}, drift_of(self._received(request), result, self.task.plan.recipe))))
        except FileNotFoundError:
            return ""
        except (OSError, RafloraError) as error:
            log.warning("training without drift correction in this round", error=str(error))
            return ""
        return str(path)

    def keep(self, request: Train) -> None:
        """Store this round's result. The one before it stays, so that another attempt gives the same update."""
        update = self.terms.update_layout(request.lora_rank)
        layout = self._result_layout
        kept = self._result_path(self.task.round), self._result_path(self.task.round - 1)
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            for path in set(self._folder.iterdir()).difference(kept):
                path.unlink()
            with durable_file(kept[0]) as file:
                file.write(layout.header)
                for name, factors in self._received(request).items():
                    result = self._result(Path(request.update_path), update, name, factors)
                    for key, values in ((name_of_lora_A(name), result.lora_A), (name_of_lora_B(name), result.lora_B)):
                        file.seek(layout.offsets[key])
                        file.write(values.tobytes())
        except (OSError, RafloraError) as error:  # the update itself is on disk and can still be sent
            log.warning("the next round will train without drift correction", error=str(error))

    def _result(self, path: Path, update: Layout, name: str, received: Factors) -> Factors:
        core = name_of_core(name)
        return local_result({name: received}, {core: read_tensor(path, update, core)})[name]

    @property
    def _folder(self) -> Path:
        return self.state_dir.absolute() / DRIFT

    def _result_path(self, number: int) -> Path:
        """Return a path that changes with each rollback, after which the site's results no longer apply."""
        lineage = digest_of(f"{self.terms.manifest_digest} {self.task.discarded_rounds}".encode())
        return self._folder / f"{lineage[:16]}-{number}.safetensors"

    @property
    def _result_layout(self) -> Layout:
        return Layout(AdapterSpec(self.terms.spec.modules, ()), self.terms.global_rank)

    def _received(self, request: Train) -> LazyFactors:
        """Return the effective global adapter from the request's files."""
        spec = self.terms.spec
        own = Path(request.slice_path)
        layout = Layout(spec, request.lora_rank, WireDtype(request.wire_dtype))
        remainder = NO_REMAINDER
        check_file(own, layout, "the slice")
        if request.remainder is not None:
            path = Path(request.remainder.path)
            above = RemainderLayout(spec, layout.rank, self.terms.global_rank)
            remainder = lazy_remainder(partial(_part_of, path), path.stat().st_size, above, "the remainder")

        def load(module: ModuleShape) -> Factors:
            sliced = Adapter({module.name: read_module(own, layout, module.name)}, {})
            return received_factors(sliced, remainder, scaling=request.scaling)[module.name]

        return LazyFactors(spec, load)


def _part_of(path: Path, start: int, length: int) -> bytes:
    with path.open("rb") as file:
        file.seek(start)
        return file.read(length)
