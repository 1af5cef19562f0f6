"""TLS certificates for which a hotkey vouches, so that nobody needs a domain or an authority.

TLS cannot sign with sr25519. So a program draws a key for TLS at its start, and its hotkey signs the public part, as in
libp2p (https://github.com/libp2p/specs/blob/master/tls/tls.md). Hotkey and signature stand in the certificate as the
URI `fedgpt2:HOTKEY:SIGNATURE`. Its other fields mean nothing.
"""

import re
from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat, PublicFormat

from fedgpt2.protocol.identity.signing import Signer, verify
from fedgpt2.protocol.messages import signed_bytes
from fedgpt2.types import Hotkey

_URI = re.compile(r"fedgpt2:([0-9A-Za-z]{1,64}):([0-9a-f]{128})")
_MALFORMED = (
    ValueError,
    TypeError,
    KeyError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.ExtensionNotFound,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)


def new_certificate(signer: Signer, password: bytes) -> bytes:
    """Draw a key; returns it, encrypted with `password`, and its certificate, as PEM."""
    key = Ed25519PrivateKey.generate()
    signature = bytes(signer.keypair.sign(_vouched(key.public_key())))
    uri = x509.UniformResourceIdentifier(f"fedgpt2:{signer.hotkey}:{signature.hex()}")
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, signer.hotkey)])
    builder = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=datetime(2000, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(9999, 12, 31, tzinfo=UTC),
    )
    certificate = builder.add_extension(x509.SubjectAlternativeName([uri]), critical=False).sign(key, None)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password))
    return private + certificate.public_bytes(Encoding.PEM)


def voucher_of(der: bytes) -> Hotkey | None:
    """Return the hotkey that vouches for the key of a certificate; None if none does, or if it is malformed."""
    try:
        certificate = x509.load_der_x509_certificate(der)
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
        vouched = _vouched(certificate.public_key())
    except _MALFORMED:
        return None
    found = _URI.fullmatch(uri)
    return Hotkey(found[1]) if found and verify(found[1], vouched, bytes.fromhex(found[2])) else None


def _vouched(key: CertificatePublicKeyTypes) -> bytes:
    return signed_bytes("certificate", key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo).hex())
