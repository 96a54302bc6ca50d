"""Tests that a revocation reads a serial number in each form that the `openssl` command prints."""

import re
import shutil
import ssl
import subprocess

import pytest

from copycat.errors import ConfigurationError
from copycat.raft.protocol.rights import normalize_serial, parse_serial

needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")


def openssl(*arguments):
    return subprocess.run(["openssl", *map(str, arguments)], capture_output=True, text=True, check=True).stdout


def printed_forms(file, number):
    """Write a certificate with this serial number, and return what an operator might copy from openssl's output."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", file.with_suffix(".key")]
    openssl("req", "-x509", *key, "-subj", "/CN=x", "-set_serial", number, "-out", file)
    text = openssl("x509", "-noout", "-serial", "-text", "-in", file)
    lines = re.search(r"^serial=(.*)\n", text, re.MULTILINE), re.search(r" *Serial Number:\s*(.*)\n", text)
    return [*(each[0] for each in lines), *(each[1] for each in lines), *re.findall(r"\((-?0x\w+)\)", lines[1][0])]


@needs_openssl
@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 0x80, 0x1234567890, (1 << 63) - 1, 1 << 63, (1 << 152) + 0xAB])
def test_each_printed_form_gives_the_number_that_members_see(tmp_path, number):
    forms = printed_forms(tmp_path / "x.crt", number)
    seen = normalize_serial(ssl._ssl._test_decode_cert(str(tmp_path / "x.crt"))["serialNumber"])

    assert {normalize_serial(parse_serial(each)) for each in forms} == {seen} == {f"{number:x}"}


@needs_openssl
@pytest.mark.slow
@pytest.mark.parametrize("number", [0, -5, -(1 << 100)])
def test_number_that_is_not_positive_is_refused_with_the_remedy(tmp_path, number):
    for each in printed_forms(tmp_path / "x.crt", number):
        with pytest.raises(ConfigurationError, match="Change the CA"):
            parse_serial(each)


@pytest.mark.parametrize("text", ["", "serial=", "orders.pem", "4f 2a", "4f2a\n5b3c", "20266 (0x4f2a", "0x"])
def test_other_text_is_refused(text):
    with pytest.raises(ConfigurationError, match="must be hexadecimal"):
        parse_serial(text)
