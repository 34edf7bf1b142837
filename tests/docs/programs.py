"""System programs and certificates for the tests of clients in other languages."""

import shutil

import pytest
import trustme


def find_program(name):
    """Return the path of a program, or skip the test."""
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if path is None:
        pytest.skip(f"{name} is not installed")
    return path


def write_certificates(folder):
    """Write cert.pem and key.pem for 127.0.0.1, and their issuer's ca.pem. Return the issuer."""
    authority = trustme.CA(key_type=trustme.KeyType.ECDSA)
    issued = authority.issue_cert("127.0.0.1", common_name="127.0.0.1")
    authority.cert_pem.write_to_path(folder / "ca.pem")
    issued.cert_chain_pems[0].write_to_path(folder / "cert.pem")
    issued.private_key_pem.write_to_path(folder / "key.pem")
    return authority
