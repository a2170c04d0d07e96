"""Human-readable byte sizes."""

import pytest

from raflora.common.text.formatting import human_bytes


@pytest.mark.parametrize(
    ("size_bytes", "text"),
    [
        (0, "0 Bytes"),
        (1023, "1023 Bytes"),
        (1024, "1.0 KiB"),
        (1536, "1.5 KiB"),
        (6 << 20, "6.0 MiB"),
        (1 << 20, "1.0 MiB"),
        (5 << 30, "5.0 GiB"),
        (1 << 40, "1.0 TiB"),
        (1 << 52, "4.0 PiB"),
    ],
)
def test_bytes_are_formatted_in_the_largest_unit_that_fits(size_bytes: int, text: str) -> None:
    assert human_bytes(size_bytes) == text
