"""Readers for the files that come with a task: the rank slice to train, its remainder and the drift."""

from dataclasses import replace
from pathlib import Path

from raflora.common.errors import InvalidRequest
from raflora.common.lora.adapter import Adapter, AdapterSpec
from raflora.common.lora.codec import Layout, WireDtype, decode
from raflora.common.lora.core_matrix import core_spec
from raflora.common.lora.drift import NO_DRIFT, Drift
from raflora.common.lora.remainder import (
    NO_REMAINDER,
    Remainder,
    RemainderLayout,
    decode_exact_remainder,
    lazy_remainder,
)
from raflora.worker.trainer_protocol import REFERENCE_FILE, Evaluate, Train, request_from_line


def read_slice(request: Train | Evaluate, spec: AdapterSpec) -> Adapter:
    """Read the slice. Raises InvalidRequest if it is unreadable, or an error such as AdapterMismatch if it is wrong."""
    rank = request.lora_rank
    layout = Layout(core_spec(spec, rank) if request.trains_core else spec, rank, WireDtype(request.wire_dtype))
    path = Path(request.slice_path)
    return decode(_content_of(path, "slice"), layout, whose=f"the slice {path.name}")


def read_remainder(request: Train | Evaluate, spec: AdapterSpec) -> Remainder:
    """Read the remainder, which is empty if clients download only their slices. Raises the errors of `read_slice`."""
    if request.remainder is None:
        return NO_REMAINDER
    layout = RemainderLayout(spec, request.lora_rank, request.remainder.global_rank)
    path = Path(request.remainder.path)
    if request.remainder.is_exact:
        return decode_exact_remainder(_content_of(path, "remainder"), layout)
    view = memoryview(_content_of(path, "remainder"))
    return lazy_remainder(lambda at, length: view[at : at + length], len(view), layout, f"the remainder {path.name}")


def read_drift(request: Train | Evaluate, spec: AdapterSpec) -> Drift:
    """Read the drift, which is empty unless the request names one. Raises the errors of `read_slice`."""
    if not isinstance(request, Train) or not request.drift_path:
        return NO_DRIFT
    layout = Layout(core_spec(AdapterSpec(spec.modules, ()), request.extra_core_rank), request.extra_core_rank)
    path = Path(request.drift_path)
    return decode(_content_of(path, "drift"), layout, whose=f"the drift {path.name}").tensors


def locate_reference(state_dir: Path) -> Evaluate:
    """Return the location of DPO's reference, which the agent has downloaded. Raises InvalidRequest."""
    found = request_from_line(_content_of(state_dir / REFERENCE_FILE, "reference"))
    if not isinstance(found, Evaluate):
        raise InvalidRequest(f"trainer: {REFERENCE_FILE} does not locate an adapter")
    folder = (state_dir / REFERENCE_FILE).parent  # which may have moved
    remainder = found.remainder and replace(found.remainder, path=str(folder / Path(found.remainder.path).name))
    return replace(found, slice_path=str(folder / Path(found.slice_path).name), remainder=remainder)


def _content_of(path: Path, what: str) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise InvalidRequest(f"trainer: the {what} {path.name} cannot be read: {error.strerror}") from None
