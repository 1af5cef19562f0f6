"""Certificates for which a hotkey vouches."""

import random
import ssl

import pytest
import trustme
from bittensor_core import Keypair
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from fedgpt2.protocol.identity.certificate import new_certificate, voucher_of
from fedgpt2.protocol.identity.signing import Signer

SIGNER = Signer(Keypair.create_from_uri("//M"))


@pytest.fixture
def certificate():
    return x509.load_pem_x509_certificate(new_certificate(SIGNER, b"password"))


def test_the_hotkey_vouches(certificate):
    assert voucher_of(certificate.public_bytes(Encoding.DER)) == SIGNER.hotkey


def test_the_statement_of_the_hotkey_is_worthless_for_another_key(certificate):
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
    forged = x509.load_pem_x509_certificate(new_certificate(SIGNER, b"password"))
    (own,) = forged.extensions[0].value.get_values_for_type(x509.UniformResourceIdentifier)
    assert voucher_of(forged.public_bytes(Encoding.DER).replace(own.encode(), uri.encode())) is None


def test_an_ordinary_certificate_has_no_voucher():
    pem = trustme.CA().issue_cert("localhost").cert_chain_pems[0].bytes().decode()
    assert voucher_of(ssl.PEM_cert_to_DER_cert(pem)) is None


@pytest.mark.filterwarnings("ignore:Parsed a .*serial number")
def test_damage_raises_nothing_and_names_nobody_else(certificate):
    der, draw = certificate.public_bytes(Encoding.DER), random.Random(1)  # noqa: S311
    for place in range(len(der)):
        damaged = der[:place] + draw.randbytes(1) + der[place + 1 :]
        assert voucher_of(damaged) in (None, SIGNER.hotkey)
        assert voucher_of(der[:place]) is None
