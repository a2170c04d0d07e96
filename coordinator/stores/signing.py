"""Presigned URLs, which let their holder read or create one object for a limited time. Signing is done locally."""

import logging
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING
from urllib.parse import parse_qs

from raflora.common.errors import TooBusy

if TYPE_CHECKING:
    from botocore.credentials import Credentials
    from obstore.store import S3Store

ADDRESS_SECONDS = 300.0
_AGE = timedelta(seconds=ADDRESS_SECONDS)
_NO_KEYS = (
    "cannot create presigned URLs for the object store: no credentials were found in AWS_ACCESS_KEY_ID and "
    "AWS_SECRET_ACCESS_KEY or in an instance role"
)


class Signer:
    """Creates presigned URLs for one store. Missing credentials raise TooBusy: an instance role's may arrive later."""

    def __init__(self, store: "S3Store") -> None:
        self._store = store
        self._credentials: Credentials | None = None

    def to_read(self, names: Sequence[str]) -> list[str]:
        """Return a presigned GET URL for each object."""
        from obstore import sign  # noqa: PLC0415 - optional and slow to import
        from obstore.exceptions import BaseError  # noqa: PLC0415

        try:
            return list(sign(self._store, "GET", names, _AGE))
        except BaseError:
            raise TooBusy(_NO_KEYS) from None  # obstore's message may contain credentials

    def to_create(self, sizes: Mapping[str, int]) -> list[str]:
        """Return presigned PUT URLs, each for one upload of an exact size. Requests must send `If-None-Match: *`.

        obstore cannot sign headers or expose its credentials, so botocore re-signs each URL with the same key.
        """
        from botocore.auth import S3SigV4QueryAuth  # noqa: PLC0415 - as above
        from botocore.awsrequest import AWSRequest  # noqa: PLC0415
        from botocore.exceptions import BotoCoreError  # noqa: PLC0415
        from obstore import sign  # noqa: PLC0415
        from obstore.exceptions import BaseError  # noqa: PLC0415

        found = []
        try:
            keys = self._found_credentials().get_frozen_credentials()
            for address, size_bytes in zip(sign(self._store, "PUT", list(sizes), _AGE), sizes.values(), strict=True):
                where, _, query = address.partition("?")
                key, _day, region, *_ = parse_qs(query)["X-Amz-Credential"][0].rsplit("/", 4)
                if key != keys.access_key:  # botocore read a profile that obstore ignores, or the key just rotated
                    raise TooBusy(_NO_KEYS)
                request = AWSRequest("PUT", where, {"Content-Length": str(size_bytes), "If-None-Match": "*"})
                S3SigV4QueryAuth(keys, "s3", region, int(ADDRESS_SECONDS)).add_auth(request)
                found.append(str(request.url))
        except (BaseError, BotoCoreError):
            raise TooBusy(_NO_KEYS) from None
        return found

    def _found_credentials(self) -> "Credentials":
        from botocore.session import Session  # noqa: PLC0415

        if self._credentials is None:
            logging.getLogger("botocore").setLevel(logging.WARNING)  # it logs where it found the credentials
            self._credentials = Session().get_credentials()
        if self._credentials is None:
            raise TooBusy(_NO_KEYS)
        return self._credentials
