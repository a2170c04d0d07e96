"""The exceptions that raFLoRA raises, available as `raflora.errors`.

Every exception derives from `RafloraError` and has a stable `reason` that programs can rely on. Its message says
what was found, what was expected and which client, file or setting is affected.

Example:
    >>> import raflora
    >>> try:
    ...     raflora.merge({"clinic-a/adapter": 1200}, method="average")
    ... except raflora.errors.ConfigError as error:
    ...     print(error.reason)
    config_invalid

The hierarchy, with the reason of each class. `raflora docs protocol errors` says what each reason means.

    RafloraError
      ConfigError             config_invalid
      InvalidRequest          invalid_request
        ProtocolTooOld        protocol_unsupported
        AdapterMismatch       adapter_mismatch
          NotFinite           not_finite
          OutOfBounds         out_of_bounds
          WrongSize           wrong_size
          NormTooLarge        norm_too_large
          InspectionFailed    inspection_failed
        TooManyExamples       too_many_examples
        WrongRank             wrong_rank
      BaseModelMismatch       base_model_mismatch
      SpecMismatch            spec_mismatch
      UnknownClient           unknown_client
      Evicted                 evicted
      NotAuthenticated        not_authenticated
      NotAllowed              not_allowed
      Revoked                 revoked
      BadJoinToken            bad_join_token
      IdentityConflict        identity_conflict
      UnknownTask             unknown_task
        LeaseSuperseded       lease_superseded
      StaleSlice              stale_slice
      StaleRound              stale_round
      UpdateConflict          update_conflict
      UnknownBlob             unknown_blob
      WrongOffset             wrong_offset
      CorruptTransfer         corrupt_transfer
      UploadTakenOver         upload_taken_over
      TooBusy                 too_busy
        QuotaExceeded         quota_exceeded
        StoreAway             store_away
      NothingPublished        nothing_published
        NoBestAdapter         no_best_adapter
      Unavailable             unavailable
        OnStandby             on_standby
        DatabaseAway          database_away
        NotUnderstood         not_understood
        ProxyFailed           proxy_failed
      CorruptStore            corrupt_store
      StorageFailed           storage_failed
      JournalConflict         journal_conflict
        NotLeader             not_first
      StateInUse              state_in_use
      Refused                 refused
"""

from typing import ClassVar


class RafloraError(Exception):
    """Base class of all raFLoRA errors. Catch the most specific subclass that you can handle.

    Raised directly when a call fails for a reason that this version does not know.

    Attributes:
        code: The name of the gRPC status code that carries the error.
        reason: A stable identifier of the kind of error.
    """

    # A server interceptor turns these two into a gRPC status, and the client turns that back into the exception.
    code: ClassVar[str] = "INTERNAL"
    reason: ClassVar[str] = "internal"


class ConfigError(RafloraError):
    """Raised when a setting is invalid. Commands then exit with status 2."""

    code = "FAILED_PRECONDITION"
    reason = "config_invalid"


class InvalidRequest(RafloraError):
    """Raised when a field or argument is missing, out of range or malformed."""

    code = "INVALID_ARGUMENT"
    reason = "invalid_request"


class ProtocolTooOld(InvalidRequest):
    """Raised when the client and the coordinator have no protocol version in common."""

    code = "FAILED_PRECONDITION"
    reason = "protocol_unsupported"


class AdapterMismatch(InvalidRequest):
    """Raised when tensor names, shapes or dtypes differ from the manifest or between adapters."""

    reason = "adapter_mismatch"


class NotFinite(AdapterMismatch):
    """Raised when a tensor contains NaN or infinity."""

    reason = "not_finite"


class OutOfBounds(AdapterMismatch):
    """Raised when a tensor contains a value so large that it would corrupt the aggregation."""

    reason = "out_of_bounds"


class WrongSize(AdapterMismatch):
    """Raised when an upload or adapter file does not have exactly the size that its rank implies."""

    reason = "wrong_size"


class NormTooLarge(AdapterMismatch):
    """Raised when an update's norm in one rank partition exceeds the operator's limit."""

    reason = "norm_too_large"


class InspectionFailed(AdapterMismatch):
    """Raised when the process that inspects an upload dies or exceeds its limits. The coordinator keeps running."""

    reason = "inspection_failed"


class TooManyExamples(InvalidRequest):
    """Raised when a site reports a larger `num_examples` than the operator allows it."""

    reason = "too_many_examples"


class WrongRank(InvalidRequest):
    """Raised when a rank was not granted to the client or does not fit the adapter."""

    reason = "wrong_rank"


class BaseModelMismatch(RafloraError):
    """Raised when a base model differs from the federation's, or between adapters that are being merged."""

    code = "FAILED_PRECONDITION"
    reason = "base_model_mismatch"


class SpecMismatch(RafloraError):
    """Raised when a worker would adapt modules or shapes that differ from the manifest's."""

    code = "FAILED_PRECONDITION"
    reason = "spec_mismatch"


class UnknownClient(RafloraError):
    """Raised when the client has never joined or has left. The client must join before it tries again."""

    code = "NOT_FOUND"
    reason = "unknown_client"


class Evicted(RafloraError):
    """Raised when an operator has evicted the client. Attempts to join again are also rejected."""

    code = "PERMISSION_DENIED"
    reason = "evicted"


class NotAuthenticated(RafloraError):
    """Raised when the caller presents no certificate that identifies it, or a certificate or key is invalid."""

    code = "UNAUTHENTICATED"
    reason = "not_authenticated"


class NotAllowed(RafloraError):
    """Raised when an authenticated caller's role does not permit the call, or the call is for another client."""

    code = "PERMISSION_DENIED"
    reason = "not_allowed"


class Revoked(RafloraError):
    """Raised when the operator has revoked the caller's identity. The caller needs a new join token."""

    code = "PERMISSION_DENIED"
    reason = "revoked"


class BadJoinToken(RafloraError):
    """Raised when a join token is malformed, used up, expired or from another federation.

    The operator can issue a new token.
    """

    code = "PERMISSION_DENIED"
    reason = "bad_join_token"


class IdentityConflict(RafloraError):
    """Raised when another worker already has this name."""

    code = "ALREADY_EXISTS"
    reason = "identity_conflict"


class UnknownTask(RafloraError):
    """Raised when a request names a task or lease that does not exist in the open round."""

    code = "FAILED_PRECONDITION"
    reason = "unknown_task"


class LeaseSuperseded(UnknownTask):
    """Raised when a newer lease has replaced this one or its round is over. The holder can drop the task."""

    reason = "lease_superseded"


class StaleSlice(RafloraError):
    """Raised when an update was trained from a different slice than the one assigned to the client."""

    code = "FAILED_PRECONDITION"
    reason = "stale_slice"


class StaleRound(RafloraError):
    """Raised when a request names a round other than the open one."""

    code = "FAILED_PRECONDITION"
    reason = "stale_round"


class UpdateConflict(RafloraError):
    """Raised when a client submits a second, different update for the same task. The first update is kept."""

    code = "ALREADY_EXISTS"
    reason = "update_conflict"


class UnknownBlob(RafloraError):
    """Raised when a blob was never uploaded by this client or has been deleted."""

    code = "NOT_FOUND"
    reason = "unknown_blob"


class WrongOffset(RafloraError):
    """Raised when a transfer resumes at the wrong offset.

    Attributes:
        committed_bytes: The offset at which to resume.
    """

    code = "OUT_OF_RANGE"
    reason = "wrong_offset"

    def __init__(self, message: str, committed_bytes: int = 0) -> None:
        super().__init__(message)
        self.committed_bytes = committed_bytes


class CorruptTransfer(RafloraError):
    """Raised when the received bytes differ from the announced ones. Restart the transfer."""

    code = "DATA_LOSS"
    reason = "corrupt_transfer"


class UploadTakenOver(RafloraError):
    """Raised when a newer stream of the same client has resumed the upload. The older stream must stop."""

    code = "ABORTED"
    reason = "upload_taken_over"


class TooBusy(RafloraError):
    """Raised when a limit has been reached. Try again later."""

    code = "RESOURCE_EXHAUSTED"
    reason = "too_busy"


class StoreAway(TooBusy):
    """Raised when the federation's object store is unreachable, full or refuses access.

    Callers wait and retry, as they do for a full disk.
    """

    reason = "store_away"


class QuotaExceeded(TooBusy):
    """Raised when an organization has used up its quota of uploads, bytes or disk space for now."""

    reason = "quota_exceeded"


class NothingPublished(RafloraError):
    """Raised when an adapter is requested before any has been published."""

    code = "FAILED_PRECONDITION"
    reason = "nothing_published"


class NoBestAdapter(NothingPublished):
    """Raised when the best adapter is requested before any evaluation counts. The newest adapter is available."""

    code = "NOT_FOUND"
    reason = "no_best_adapter"


class Unavailable(RafloraError):
    """Raised when the peer cannot be reached. A retry may succeed."""

    code = "UNAVAILABLE"
    reason = "unavailable"


class OnStandby(Unavailable):
    """Raised when a standby coordinator receives a request. Send the request to the leader."""

    reason = "on_standby"


class DatabaseAway(Unavailable):
    """Raised when the database that holds the journal does not respond. No coordinator can start serving."""

    reason = "database_away"


class CorruptStore(RafloraError):
    """Raised when a journal row or a blob has changed since it was written. An operator must investigate."""

    code = "DATA_LOSS"
    reason = "corrupt_store"


class StorageFailed(RafloraError):
    """Raised when the disk fails to persist a write.

    The content of the disk is then unknown, so the process must exit without retrying.
    """

    reason = "storage_failed"


class JournalConflict(RafloraError):
    """Raised when another coordinator has written to this coordinator's journal. This coordinator must exit."""

    code = "ABORTED"
    reason = "journal_conflict"


class NotLeader(JournalConflict):
    """Raised when a coordinator is no longer the leader or cannot confirm that it is. It may restart as a standby."""

    reason = "not_first"


class StateInUse(RafloraError):
    """Raised when another coordinator holds the same state folder."""

    code = "FAILED_PRECONDITION"
    reason = "state_in_use"


class Refused(RafloraError):
    """Raised when the peer rejects a call without giving a reason that this version knows."""

    code = "FAILED_PRECONDITION"
    reason = "refused"


class NotUnderstood(Unavailable):
    """Raised when a server listens at the address but the TLS or HTTP/2 handshake with it fails."""

    reason = "not_understood"  # must differ from Unavailable's, or by_reason would return this class for both


class ProxyFailed(Unavailable):
    """Raised when a proxy between this machine and the coordinator prevents the connection."""

    reason = "proxy_failed"

    def __init__(self, cause: str = "", cure: str = "") -> None:
        super().__init__(f"{cause}: {cure}" if cure else cause)
        self.cause = cause
        self.cure = cure


def by_reason(reason: str) -> type[RafloraError]:
    """Return the exception class for a `reason`, or `RafloraError` if this version does not know the reason."""
    found: dict[str, type[RafloraError]] = {}
    pending: list[type[RafloraError]] = [RafloraError]
    while pending:
        kind = pending.pop()
        found[kind.reason] = kind
        pending.extend(kind.__subclasses__())
    return found.get(reason, RafloraError)
