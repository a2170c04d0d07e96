"""Accept-Encoding, as browsers, scripts and proxies write it."""

import pytest

from raflora.cli.web.responses import wants_gzip


@pytest.mark.parametrize(
    "accepted",
    [
        *("gzip", "gzip, deflate, br, zstd", "GZIP", "x-gzip", "*", "br, *;q=0.1", "deflate;q=1.0, gzip;q=0.5"),
        *("gzip;q=1.0, identity;q=0.5, *;q=0", "identity;q=0, gzip", " gzip ; q = 0.3 ", "gzip, identity"),
    ],
)
def test_gzip_is_used_if_the_client_accepts_it(accepted: str) -> None:
    assert wants_gzip(accepted)


@pytest.mark.parametrize(
    "accepted",
    [
        *("", "identity", "br", "gzip;q=0", "gzip;q=0.0, *", "*;q=0", "identity, *;q=0", "identity;q=1, gzip;q=0.5"),
        *("gzip;q=high", "gzip;q=2", "gzip;q=nan", "notgzip", "gzip2, deflate", ",,;q=1", "identity, gzip;q=0"),
    ],
)
def test_gzip_is_not_used_otherwise(accepted: str) -> None:
    assert not wants_gzip(accepted)
