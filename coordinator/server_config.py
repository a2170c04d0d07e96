"""The sections of the coordinator's settings that concern its server: the port, TLS, quotas and storage.

The field docstrings are the source of the settings reference.
"""

from fnmatch import fnmatchcase
from pathlib import Path

from pydantic import Field, model_validator

from raflora.common.settings import Section

MAX_CERTIFICATE_DAYS = 398.0


class TlsConfig(Section):
    """TLS with certificates from your own certificate authority (CA). All files are in PEM format."""

    certificate_file: Path
    """The coordinator's TLS certificate."""
    key_file: Path
    """The private key of `certificate_file`."""
    ca_file: Path | None = None
    """Path to the CA certificate for mutual TLS: every client must present a certificate issued by this CA. Unset:
    clients are not authenticated."""


class IdentityConfig(Section):
    """Mutual TLS with the federation's built-in certificate authority (CA), which `raflora init` creates."""

    folder: Path
    """Folder with the CA's private key, the registered sites and their join tokens. Only its owner may have access."""
    names: tuple[str, ...] = ("localhost", "127.0.0.1")
    """Host names and IP addresses at which workers reach the coordinator. They are listed in its TLS certificate."""
    certificate_days: float = Field(default=30.0, gt=0, le=MAX_CERTIFICATE_DAYS)
    """Validity period of issued certificates, in days. Workers renew theirs when a third of the period remains."""


class ServerConfig(Section):
    """The coordinator's gRPC server. Its port is the only one that a federation needs open. Without
    `[server.identity]` or `[server.tls]`, it serves without TLS, on a loopback address unless `insecure` is set."""

    listen: str = "127.0.0.1:7070"
    """Address to listen on, as `HOST:PORT`. Port 0 selects a free port."""
    insecure: bool = False
    """Allow connections without TLS or client certificates on an address that other machines can reach. Use this only
    in a private network or behind a tunnel."""
    identity: IdentityConfig | None = None
    """Mutual TLS with the federation's built-in certificate authority, as set up by `raflora init`."""
    tls: TlsConfig | None = None
    """Mutual TLS with your own certificate authority. If neither `tls` nor `identity` is set, the coordinator serves a
    loopback address without TLS."""
    reflection: bool = True
    """Enable gRPC server reflection, for generic clients such as grpcurl."""
    max_uploads: int = Field(default=64, ge=1, le=10_000)
    """Maximum number of concurrent uploads from all clients together. Further uploads are asked to retry later."""


class OrganisationLimits(Section):
    """Limits for specific organizations. The first matching entry overrides the general limits that it sets."""

    organisation: str = Field(min_length=1, max_length=200)
    """Name of the organization; `*` and `?` are wildcards. Without certificates, each client is its own
    organization."""
    max_examples: int | None = Field(default=None, ge=1)
    """As in `[limits]`, for this organization."""
    max_uploads: int | None = Field(default=None, ge=1)
    """As in `[limits]`, for this organization."""
    upload_bytes_per_day: int | None = Field(default=None, ge=1)
    """As in `[limits]`, for this organization."""


class LimitsConfig(Section):
    """Quotas and resource limits for clients and uploads. They can be changed with a restart. Where a limit is unset,
    only the built-in bounds apply."""

    max_examples: int | None = Field(default=None, ge=1)
    """Maximum number of examples (`num_examples`) that a client may report, which bounds the aggregation weight of its
    update. A client that reports more is rejected. With `aggregation.step_weights = "balanced"`, more examples give no
    more weight, and this bounds only the steps that clipping allows for."""
    max_partition_norm: float | None = Field(default=None, gt=0)
    """Maximum Frobenius norm of an update within one rank partition, over all layers. Larger updates are rejected."""
    max_uploads: int = Field(default=4, ge=1)
    """Maximum number of concurrent uploads per organization."""
    upload_bytes_per_day: int | None = Field(default=None, ge=1)
    """Upload quota per organization: the bytes of updates that it may announce within 24 hours of coordinator running
    time."""
    changes: int = Field(default=60, ge=10)
    """Rate limit per client: the burst of journal entries that it may cause apart from its updates, for example by
    failing tasks. After the burst, one entry is allowed every 10 seconds."""
    disk_bytes: int | None = Field(default=None, ge=1)
    """Disk quota of the state folder, in bytes. An upload that would exceed it is rejected."""
    min_free_bytes: int = Field(default=64 << 20, ge=0)
    """Free disk space, in bytes, that uploads must leave on the state folder's disk for the journal and the next
    adapter."""
    inspection_seconds: float = Field(default=120.0, gt=0)
    """Timeout, in seconds, of the subprocess that validates an upload."""
    inspection_memory_bytes: int = Field(default=2 << 30, ge=256 << 20)
    """Memory limit, in bytes, of the subprocess that validates an upload."""
    adapter_bytes: int = Field(default=2 << 30, ge=1)
    """Maximum size of the global adapter, in bytes, when the first worker determines the adapted layers. It does not
    apply if `adapter.spec` is set."""
    organisations: tuple[OrganisationLimits, ...] = ()
    """Overrides of these limits for some organizations."""

    @model_validator(mode="after")
    def _validate_organisations(self) -> LimitsConfig:
        names = [row.organisation for row in self.organisations]
        for index, (name, row) in enumerate(zip(names, self.organisations, strict=True)):
            if not name.isprintable() or name != name.strip() or "[" in name:
                raise ValueError(f"organisations: {name!r} is not a valid pattern; the only wildcards are * and ?")
            earlier = next((other for other in names[:index] if fnmatchcase(name, other)), None)
            if earlier is not None:
                raise ValueError(f"organisations: {name!r} never applies, because {earlier!r} matches first")
            if row.model_fields_set <= {"organisation"}:
                raise ValueError(f"organisations: {name!r} sets no limit")
        return self


class StoreConfig(Section):
    """Storage of the journal, adapters and updates."""

    journal: str = ""
    """SQLAlchemy URL of the journal database. PostgreSQL enables failover to a standby coordinator. Empty: a SQLite
    file in `state_dir`."""
    blobs: str = Field(default="", pattern=r"^(s3://[a-z0-9][a-z0-9.-]{1,61}[a-z0-9](/[A-Za-z0-9._-]+)*)?$")
    """S3 object store for adapters and updates, as `s3://BUCKET/PREFIX`; `state_dir` then serves as a cache. Empty:
    they are stored only in `state_dir`."""
    keep_rounds: int = Field(default=5, ge=1)
    """Checkpoint retention: the number of most recent rounds whose adapters are kept for `raflora rollback`."""
    as_founded: bool = False
    """On a restart, ignore changes to settings that were fixed when the federation was initialized, and keep the
    original values. If false, the coordinator refuses to start with such changes."""
