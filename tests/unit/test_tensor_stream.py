"""Checkpoints are ordinary safetensors files, written and read one tensor at a time."""

import tracemalloc

import pytest
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file

from raflora.worker.trainer.tensor_stream import StoredTensors, write_tensors

pytestmark = pytest.mark.torch


def written(path, tensors):
    with path.open("wb") as file:
        write_tensors(file, tensors, {"values": "é"})
    return path


def test_the_library_reads_every_kind_of_tensor(tmp_path):
    shared = torch.arange(12.0).reshape(3, 4).requires_grad_()
    tensors = {
        "bytes": torch.arange(3, dtype=torch.uint8),
        "shared": shared,
        "transposed": shared.T,
        "half": shared.bfloat16()[:1, :3],
        "scalar": torch.tensor(2.5, dtype=torch.float64),
        "empty": torch.zeros(0, 4),
        "flags": torch.tensor([True, False, True]),
    }
    path = written(tmp_path / "one", tensors)
    for found in (load_file(path), StoredTensors(path)):
        torch.testing.assert_close(dict(found), tensors, rtol=0, atol=0)
    assert StoredTensors(path).metadata == {"values": "é"}


def test_a_file_of_the_library_is_read_unless_it_is_cut(tmp_path):
    path = tmp_path / "one"
    save_file({"one": torch.ones(100)}, path)
    assert StoredTensors(path)["one"].sum() == 100
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(SafetensorError):
        StoredTensors(path)


def test_writing_holds_no_serialized_copy(tmp_path):
    tensors = {str(number): torch.ones(1 << 18) for number in range(16)}
    tracemalloc.start()
    try:
        written(tmp_path / "one", tensors)
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()
