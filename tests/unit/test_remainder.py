"""The remainder: the quantized directions above a client's rank, and the validation of their file format."""

from hashlib import shake_128

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tiny_models import same

from raflora.common.errors import AdapterMismatch, NotFinite, OutOfBounds, RafloraError, WrongSize
from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, ModuleShape, TensorShape, count_parameters
from raflora.common.lora.codec import MAX_MAGNITUDE, digest_of
from raflora.common.lora.remainder import RemainderLayout, decode_remainder, quantize_adapter

SPEC = AdapterSpec((ModuleShape("q", 768, 384), ModuleShape("v", 10, 500)), (TensorShape("head", (3, 4)),))
GLOBAL_RANK = 8


def adapter_of(spec: AdapterSpec = SPEC, seed: int = 0, *, scale: float = 1.0) -> Adapter:
    noise = np.random.default_rng(seed)

    def drawn(*shape: int) -> np.ndarray:
        return (scale * noise.standard_normal(shape)).astype(np.float32)

    modules = {
        m.name: Factors(drawn(GLOBAL_RANK, m.in_features), drawn(m.out_features, GLOBAL_RANK)) for m in spec.modules
    }
    return Adapter(modules, {t.name: drawn(*t.shape) for t in spec.tensors})


def layout_of(rank: int, spec: AdapterSpec = SPEC) -> RemainderLayout:
    return RemainderLayout(spec, rank, GLOBAL_RANK)


def file_of(adapter: Adapter, rank: int) -> bytes:
    return b"".join(quantize_adapter(adapter).remainder(rank))


def lost(coarse: np.ndarray, exact: np.ndarray) -> float:
    """Return the fraction of the energy that quantization loses."""
    return float(((coarse - exact) ** 2).sum() / (exact**2).sum())


@pytest.mark.parametrize("scale", [1e-6, 1.0, 900.0])
def test_the_directions_above_a_rank_come_back_nearly_as_they_were(scale: float) -> None:
    adapter = adapter_of(scale=scale)
    found = decode_remainder(file_of(adapter, 3), layout_of(3), "ada")
    for name, exact in adapter.modules.items():
        assert (found[name].lora_A.shape, found[name].lora_B.shape) == (
            exact.lora_A[3:].shape,
            exact.lora_B[:, 3:].shape,
        )
        assert lost(found[name].lora_A, exact.lora_A[3:]) < 0.1
        assert lost(found[name].lora_B, exact.lora_B[:, 3:]) < 0.1


def test_the_remainders_of_all_ranks_share_the_same_values() -> None:
    coarse = quantize_adapter(adapter_of())
    whole = decode_remainder(b"".join(coarse.remainder(1)), layout_of(1), "ada")
    part = decode_remainder(b"".join(coarse.remainder(5)), layout_of(5), "ada")
    for name, factors in part.items():
        assert np.array_equal(factors.lora_A, whole[name].lora_A[4:])
        assert np.array_equal(factors.lora_B, whole[name].lora_B[:, 4:])


def test_a_value_takes_less_than_three_bits_and_the_size_is_known_in_advance() -> None:
    spec = AdapterSpec((ModuleShape("q", 3072, 3072),))
    content = file_of(adapter_of(spec), 2)
    assert len(content) == layout_of(2, spec).size_bytes
    assert 8 * len(content) < 2.75 * count_parameters(spec, GLOBAL_RANK - 2)


def test_zeros_stay_zero_and_an_outlier_affects_only_its_neighbors() -> None:
    start = adapter_of()
    lora_A = start.modules["q"].lora_A.copy()
    lora_B = np.zeros_like(start.modules["q"].lora_B)
    lora_B[700, 6] = 500.0
    found = decode_remainder(
        file_of(Adapter({**start.modules, "q": Factors(lora_A, lora_B)}, start.tensors), 4), layout_of(4), "ada"
    )["q"].lora_B
    assert np.count_nonzero(found) == 1
    assert found[700, 2] == pytest.approx(400, rel=0.01), "the outlier is clipped to the largest quantization level"


def test_the_same_adapter_gives_the_same_bytes() -> None:
    assert digest_of(file_of(adapter_of(), 4)) == digest_of(file_of(adapter_of(), 4))
    assert not same(adapter_of(), adapter_of(seed=1))
    assert digest_of(file_of(adapter_of(), 4)) != digest_of(file_of(adapter_of(seed=1), 4))


def test_an_invalid_file_is_rejected_with_the_reason() -> None:
    content = file_of(adapter_of(), 4)
    header = len(layout_of(4).header)
    with pytest.raises(AdapterMismatch, match=r"ada: q.lora_A is \('U8', \[4, 130\]\), expected \('U8', \[6, 130\]\)"):
        decode_remainder(content, layout_of(2), "ada")
    with pytest.raises(WrongSize, match="the remainder of ranks 5 to 8 has"):
        decode_remainder(content[:-1], layout_of(4), "ada")
    with pytest.raises(AdapterMismatch, match="truncated or damaged"):
        decode_remainder(content[:20], layout_of(4), "ada")
    for scale, error in ((b"\x80\x7f", NotFinite), (b"\xc0\x7f", NotFinite), (b"\x00\x7f", OutOfBounds)):
        with pytest.raises(error, match=r"ada: q.lora_A holds a scale"):
            decode_remainder(content[:header] + scale + content[header + 2 :], layout_of(4), "ada")
    with pytest.raises(AdapterMismatch, match="a byte that is not a valid code"):
        decode_remainder(content[: header + 2] + b"\xff" + content[header + 3 :], layout_of(4), "ada")


@given(place=st.integers(0, 10_000), flip=st.integers(1, 255), cut=st.integers(0, 10_000))
def test_a_damaged_file_raises_a_raflora_error_or_decodes_to_finite_values(place: int, flip: int, cut: int) -> None:
    spec = AdapterSpec((ModuleShape("q", 12, 9),))
    content = bytearray(file_of(adapter_of(spec), 4))
    content[place % len(content)] ^= flip
    damaged = bytes(content) if cut % 2 else bytes(content)[: cut % len(content)]
    try:
        found = decode_remainder(damaged, layout_of(4, spec), "ada")
    except RafloraError:
        return
    assert np.isfinite(found["q"].lora_A).all()
    assert np.isfinite(found["q"].lora_B).all()


def test_a_fine_remainder_is_recognized_by_its_size_and_loses_under_one_percent() -> None:
    adapter = adapter_of()
    content = b"".join(quantize_adapter(adapter, "fine").remainder(2))
    found = decode_remainder(content, layout_of(2), "fine")["q"]
    exact = adapter.modules["q"]
    assert lost(found.lora_A, exact.lora_A[2:]) < 0.01
    assert lost(found.lora_B, exact.lora_B[:, 2:]) < 0.01
    with pytest.raises(AdapterMismatch):
        decode_remainder(content[:-1], layout_of(2), "truncated")


@pytest.mark.parametrize("scale", [1e-6, 1.0, 900.0])
def test_a_ternary_remainder_is_recognized_by_its_size_and_its_error_is_unbiased(scale: float) -> None:
    adapter = adapter_of(scale=scale)
    content = b"".join(quantize_adapter(adapter, "ternary").remainder(2))
    found = decode_remainder(content, layout_of(2), "ternary")["v"]
    exact = adapter.modules["v"]
    assert 0.15 < lost(found.lora_A, exact.lora_A[2:]) < 0.3
    along = (found.lora_A * exact.lora_A[2:]).sum(axis=1) / (exact.lora_A[2:] ** 2).sum(axis=1)
    assert along == pytest.approx(np.ones(6), abs=0.01)
    assert lost(found.lora_B, exact.lora_B[:, 2:]) < 0.1, "rows of ten values stay coarse"
    header = len(layout_of(2).with_size(len(content)).header)
    with pytest.raises(AdapterMismatch, match="a byte that is not a valid code"):
        decode_remainder(content[: header + 2] + bytes([3**5]) + content[header + 3 :], layout_of(2), "ternary")


@given(width=st.integers(1, 800), scale=st.sampled_from([0.0, 1e-30, 1.0]))
def test_a_ternary_file_has_the_size_of_a_coarse_one_only_if_it_is_one(width: int, scale: float) -> None:
    spec = AdapterSpec((ModuleShape("q", width, width),))
    adapter = adapter_of(spec, scale=scale)
    ternary = b"".join(quantize_adapter(adapter, "ternary").remainder(4))
    coarse = file_of(adapter, 4)
    assert ternary == coarse or len(ternary) < len(coarse)
    found = decode_remainder(ternary, layout_of(4, spec), "ada")["q"].lora_A
    assert (found * adapter.modules["q"].lora_A[4:] >= 0).all()


def decoded(rows, precision):
    """Return the rows above rank 4 as a client receives them."""
    adapter = Adapter({"q": Factors(rows, rows.T)}, {})
    content = b"".join(quantize_adapter(adapter, precision).remainder(4))
    return decode_remainder(content, layout_of(4, adapter.spec), "ada")["q"].lora_A


def test_outliers_do_not_raise_the_error_of_a_rotated_remainder():
    rows = np.random.default_rng(0).standard_t(2, (GLOBAL_RANK, 1536)).astype(np.float32)
    assert lost(decoded(rows, "ternary"), rows[4:]) > 0.6
    assert lost(decoded(rows, "rotated"), rows[4:]) < 0.26


@pytest.mark.parametrize("value", [0.0, 1e-30, MAX_MAGNITUDE])
def test_a_rotated_remainder_of_any_valid_magnitude_is_accepted(value):
    rows = np.full((GLOBAL_RANK, 500), value, np.float32)
    assert decoded(rows, "rotated").mean() == pytest.approx(value, rel=0.4, abs=0)


def test_a_rotated_remainder_is_not_mistaken_for_another_of_its_size():
    num_ambiguous = 0
    for width in range(1, 70):
        rows = np.random.default_rng(width).standard_normal((GLOBAL_RANK, width), np.float32)
        assert lost(decoded(rows, "rotated"), rows[4:]) < 0.35, width
        layout = RemainderLayout(AdapterSpec((ModuleShape("q", width, width),)), 4, GLOBAL_RANK, "rotated")
        num_ambiguous += len(layout.candidates(layout.size_bytes)) > 1
    assert num_ambiguous


@pytest.mark.parametrize("width", [400, 405])
def test_a_rotated_row_decodes_as_the_protocol_reference_says(width):
    layout = RemainderLayout(AdapterSpec((ModuleShape("q", width, width),)), 1, 2, "rotated")
    codes = np.random.default_rng(0).integers(0, 3, width)
    row = b"\x00\x40" + bytes((3 ** np.arange(5) @ codes.reshape(5, -1)).tolist())  # the scale is 2
    angles = 2 * np.pi * np.outer(range(width), range(width)) / width
    signs = [(-1) ** byte for byte in shake_128(b"raflora rotated remainder").digest(width)]
    expected = 2 * (codes - 1) @ (np.cos(angles) + np.sin(angles)) / width**0.5 * signs
    found = decode_remainder(layout.header + 2 * row, layout, "ada")["q"]
    assert found.lora_A[0] == pytest.approx(expected, abs=1e-5)
