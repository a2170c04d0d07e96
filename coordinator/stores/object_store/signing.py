"""Presigned URLs, which let their holder read or create one object for a limited time. Signing is done locally."""

import logging
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING
from urllib.parse import parse_qs

from raflora.common.errors import TooBusy
from raflora.common.settings import StoreEnvironment, store_environment

if TYPE_CHECKING:
    from botocore.credentials import Credentials
    from obstore.store import S3Credential, S3Store

ADDRESS_SECONDS = 300.0
_AGE = timedelta(seconds=ADDRESS_SECONDS)
_NO_KEYS = (
    "cannot create presigned URLs for the object store: no credentials were found in AWS_ACCESS_KEY_ID and "
    "AWS_SECRET_ACCESS_KEY or in an instance role"
)
_ENCRYPTED = (
    "AWS_SERVER_SIDE_ENCRYPTION is set at the coordinator, and a site's direct upload would lack that header; make "
    "the encryption the bucket's default and unset the variable"
)
NO_ROLE = "the role of AWS_ROLE_ARN cannot be assumed"
_STS_SECONDS = 5.0


class WebIdentity:
    """obstore's credential provider for a role that is assumed with a token file.

    Each library would otherwise assume the role itself and get its own keys, but both must sign with the same ones.
    """

    def __init__(self, environment: StoreEnvironment) -> None:
        from botocore.config import Config  # noqa: PLC0415 - optional and slow to import
        from botocore.session import Session  # noqa: PLC0415

        logging.getLogger("botocore").setLevel(logging.WARNING)  # it logs where it found the credentials
        self._session = Session()
        self._session.set_config_variable("region", environment.region)
        # AWS_ENDPOINT_URL names the object store, and botocore would send the token there.
        self._session.set_config_variable("ignore_configured_endpoint_urls", not environment.has_sts_endpoint)
        bounds = Config(connect_timeout=_STS_SECONDS, read_timeout=_STS_SECONDS, retries={"max_attempts": 1})
        self._session.set_default_client_config(bounds)

    @property
    def credentials(self) -> Credentials:
        """The role's credentials, which botocore fetches on first use and renews before they expire."""
        return self._session.get_credentials()

    def __call__(self) -> S3Credential:
        """Return the current keys. They count as expired, so that obstore never keeps keys that were renewed."""
        from botocore.exceptions import BotoCoreError, ClientError  # noqa: PLC0415

        try:
            keys = self.credentials.get_frozen_credentials()
        except BotoCoreError, ClientError, OSError:
            raise OSError(NO_ROLE) from None
        now = datetime.now(UTC)
        return {
            "access_key_id": keys.access_key,
            "secret_access_key": keys.secret_key,
            "token": keys.token,
            "expires_at": now,
        }


class Signer:
    """Creates presigned URLs for one store. Missing credentials raise TooBusy: an instance role's may arrive later."""

    def __init__(self, store: S3Store) -> None:
        self._store = store
        provider = store.credential_provider
        self._credentials: Credentials | None = provider.credentials if isinstance(provider, WebIdentity) else None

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
        from botocore.exceptions import BotoCoreError, ClientError  # noqa: PLC0415
        from obstore import sign  # noqa: PLC0415
        from obstore.exceptions import BaseError  # noqa: PLC0415

        if store_environment().encrypts_by_header:
            raise TooBusy(_ENCRYPTED)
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
        except BaseError, BotoCoreError, ClientError, OSError:
            raise TooBusy(_NO_KEYS) from None
        return found

    def _found_credentials(self) -> Credentials:
        from botocore.session import Session  # noqa: PLC0415

        if self._credentials is None:
            logging.getLogger("botocore").setLevel(logging.WARNING)  # it logs where it found the credentials
            self._credentials = Session().get_credentials()
        if self._credentials is None:
            raise TooBusy(_NO_KEYS)
        return self._credentials
