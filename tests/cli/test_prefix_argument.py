"""A single argument of `jobs`, `locks` and `resources` is either the location of the cluster, or a prefix of paths."""

from argparse import Namespace

import pytest

from copycat.cli.servers import resolve_prefix_argument


@pytest.mark.parametrize(
    ("members", "given", "prefix", "warns"),
    [(None, "data/", "", False), ("other/", "billing/", "billing/", False), ("other/", "data/", "data/", True)],
)
def test_directory_that_is_read_as_a_prefix_is_pointed_out(
    members, given, prefix, warns, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    options = Namespace(members=members, addresses=given, prefix=None)

    resolve_prefix_argument(options)

    assert options.prefix == prefix
    assert ("'data/' is read as a prefix" in capsys.readouterr().err) == warns
