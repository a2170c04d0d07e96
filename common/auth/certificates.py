"""Private keys, certificate signing requests and certificate parsing. New keys are always ECDSA P-256.

The coordinator and the worker both use this module. It does not issue certificates, open files or make
authorization decisions.
"""

import hashlib
from contextlib import suppress
from dataclasses import dataclass

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import NameOID

from raflora.common.auth.identity import Subject, subject_of
from raflora.common.errors import ConfigError, InvalidRequest, NotAuthenticated
from raflora.common.text.formatting import plain
from raflora.common.text.timestamps import format_timestamp

MAX_REQUEST_BYTES = 8_192
DATE_TOLERANCE_SECONDS = 3600.0  # for another machine's clock, and for the time between a signature and its check
_MAX_COMMON_NAME = 64  # the X.520 limit; the URI carries the full name
# The exceptions that `cryptography` raises for malformed input. Most cases are a ValueError.
MALFORMED = (ValueError, TypeError, UnsupportedAlgorithm, x509.DuplicateExtension, x509.UnsupportedGeneralNameType)


@dataclass(frozen=True)
class Certificate:
    """The parsed fields of a certificate. TLS, not this class, verifies that a trusted CA issued it."""

    subject: Subject
    key_digest: str  # hex SHA-256 of SubjectPublicKeyInfo; identical for all certificates of one key
    not_before: float  # unix seconds
    not_after: float
    serial: int

    def is_due(self, now: float) -> bool:
        """Return whether the certificate is due for renewal: at most a third of its lifetime remains."""
        return now >= self.not_after - (self.not_after - self.not_before) / 3


def new_key() -> bytes:
    """Generate a private key as unencrypted PKCS8 PEM. The permissions of its folder protect it."""
    return ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def signing_request(key_pem: bytes, subject: Subject) -> bytes:
    """Create a PEM certificate signing request for this key. The issuer may ignore the requested subject.

    Raises NotAuthenticated if the key is invalid.
    """
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject.name[:_MAX_COMMON_NAME])])
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(subject.uri)])
    builder = x509.CertificateSigningRequestBuilder().subject_name(name).add_extension(names, critical=False)
    return builder.sign(private_key(key_pem), hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def read_certificate(pem: bytes) -> Certificate:
    """Parse the first certificate in `pem`. Raises NotAuthenticated unless it names exactly one subject."""
    try:
        certificate = x509.load_pem_x509_certificate(pem)
        key_digest = digest_of_key(certificate.public_key())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    except x509.ExtensionNotFound:
        uris = []
    except MALFORMED:
        raise NotAuthenticated("the certificate cannot be read") from None
    return Certificate(
        subject_of(uris),
        key_digest,
        certificate.not_valid_before_utc.timestamp(),
        certificate.not_valid_after_utc.timestamp(),
        certificate.serial_number,
    )


def key_of_request(pem: bytes) -> ec.EllipticCurvePublicKey:
    """Verify a signing request and return its P-256 public key. Raises InvalidRequest if it is invalid."""
    if len(pem) > MAX_REQUEST_BYTES:
        raise InvalidRequest(f"signing_request: {len(pem)} bytes, at most {MAX_REQUEST_BYTES}")
    try:
        request = x509.load_pem_x509_csr(pem)
        key = request.public_key()
        # Check the curve first: other keys are more expensive to verify and never get a certificate.
        if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
            raise InvalidRequest("signing_request: its key is not ECDSA on the curve P-256")
        if not request.is_signature_valid:
            raise InvalidRequest("signing_request: its signature does not match its key")
    except (*MALFORMED, InvalidSignature):
        raise InvalidRequest("signing_request: not a PEM certificate signing request") from None
    return key


def private_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    """Load a P-256 private key. Raises NotAuthenticated for anything else, without quoting the input."""
    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except MALFORMED:
        key = None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise NotAuthenticated("the private key is not an unencrypted ECDSA P-256 key in PEM format")
    return key


def check_pair(certificate_pem: bytes, key_pem: bytes) -> None:
    """Raise NotAuthenticated unless the certificate and the key parse and match. Accepts any algorithm and CA."""
    try:
        certificate = x509.load_pem_x509_certificate(certificate_pem)
        key = serialization.load_pem_private_key(key_pem, password=None)
        fits = digest_of_key(certificate.public_key()) == digest_of_key(key.public_key())  # type: ignore[arg-type]
    except MALFORMED:
        raise NotAuthenticated("the certificate or its key cannot be read") from None
    if not fits:
        raise NotAuthenticated("the certificate does not match this key")


def digest_of_key(key: CertificatePublicKeyTypes) -> str:
    """Return the hex SHA-256 of the key's SubjectPublicKeyInfo."""
    encoded = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(encoded).hexdigest()


def sign_content(key_pem: bytes, content: bytes) -> bytes:
    """Sign `content` with a P-256 key and return the signature."""
    return private_key(key_pem).sign(content, ec.ECDSA(hashes.SHA256()))


def check_signed(certificate_pem: bytes, signature: bytes, content: bytes) -> Certificate:
    """Verify a signature and return the signer's certificate.

    Raises NotAuthenticated unless the certificate's P-256 key signed `content`.
    """
    signer = read_certificate(certificate_pem)
    key = x509.load_pem_x509_certificate(certificate_pem).public_key()
    try:
        if not isinstance(key, ec.EllipticCurvePublicKey):
            raise InvalidSignature
        key.verify(signature, content, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature:
        raise NotAuthenticated(f"the signature was not made by {signer.subject}") from None
    return signer


def check_issued(certificate_pem: bytes, authority_pem: bytes) -> None:
    """Raise NotAuthenticated unless one of the CAs in `authority_pem` signed the certificate directly."""
    try:
        certificate = x509.load_pem_x509_certificate(certificate_pem)
        authorities = x509.load_pem_x509_certificates(authority_pem)
    except MALFORMED:
        raise NotAuthenticated("the certificate cannot be read") from None
    for authority in authorities:
        with suppress(*MALFORMED, InvalidSignature):
            certificate.verify_directly_issued_by(authority)
            return
    raise NotAuthenticated("the certificate was not issued by this federation's CA")


def check_dates(certificate: Certificate, now: float) -> None:
    """Raise NotAuthenticated unless the certificate is valid at `now`, to within DATE_TOLERANCE_SECONDS."""
    if not certificate.not_before - DATE_TOLERANCE_SECONDS <= now <= certificate.not_after + DATE_TOLERANCE_SECONDS:
        found = "has expired" if now > certificate.not_after else "is not valid yet"
        dates = CertificateDescription((), "", certificate.not_before, certificate.not_after).validity(now)
        raise NotAuthenticated(f"the certificate {found} ({dates})")


_LONGEST_NAME = 100  # characters of a name from an untrusted certificate that a message may quote


@dataclass(frozen=True)
class CertificateDescription:
    """The names, issuer and validity period of any certificate, including one that raFLoRA did not issue."""

    names: tuple[str, ...]  # the DNS names and IP addresses that it is valid for
    issuer: str
    not_before: float  # unix seconds
    not_after: float

    def validity(self, now: float) -> str:
        """Format the validity period together with this machine's current time."""
        return (
            f"valid from {format_timestamp(self.not_before)} to {format_timestamp(self.not_after)}; "
            f"this machine's clock: {format_timestamp(now)}"
        )


def describe(der: bytes) -> CertificateDescription:
    """Describe a DER or PEM certificate. Raises ConfigError if the bytes are not a certificate."""
    try:
        load = x509.load_pem_x509_certificate if der.startswith(b"-----") else x509.load_der_x509_certificate
        certificate = load(der)
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names = (
            *found.get_values_for_type(x509.DNSName),
            *(str(address) for address in found.get_values_for_type(x509.IPAddress)),
        )
    except x509.ExtensionNotFound:
        names = ()
    except ValueError:
        raise ConfigError("this is not a certificate") from None
    issuer = certificate.issuer.get_attributes_for_oid(NameOID.COMMON_NAME)
    return CertificateDescription(
        names=tuple(plain(name, _LONGEST_NAME) for name in names),
        issuer=plain(str(issuer[0].value) if issuer else certificate.issuer.rfc4514_string(), _LONGEST_NAME),
        not_before=certificate.not_valid_before_utc.timestamp(),
        not_after=certificate.not_valid_after_utc.timestamp(),
    )
