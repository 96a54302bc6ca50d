"""Tests of the release notes, and of the checks that `make release` runs before it builds."""

import pytest
from tools.release.build import ReleaseError, check_committed, check_tag, check_untagged, release_notes

CHANGELOG = """\
# Changelog

What people notice.

**To upgrade**, [restart it](docs/how-to/upgrade-a-cluster.md).

## 2.1.0

2030-01-31.

### Fixed

- A [lock](docs/resources/lock.md) is free.

## 2.0.0

- Something else.
"""


def test_release_notes_have_latest_section_and_upgrade_steps_without_broken_links() -> None:
    assert release_notes(CHANGELOG, "2.1.0") == (
        "# Copycat 2.1.0\n\n**To upgrade**, restart it.\n\n2030-01-31.\n\n### Fixed\n\n- A lock is free.\n"
    )


def test_version_numbers_must_agree() -> None:
    with pytest.raises(ReleaseError, match=r"CHANGELOG.md is 2.1.0, and src/copycat/util/release.py says 2.2.0"):
        release_notes(CHANGELOG, "2.2.0")


@pytest.mark.parametrize("opening", ["Not released yet.", "", "2030-01-31. Not released yet."])
def test_release_without_a_date_is_rejected(opening: str) -> None:
    with pytest.raises(ReleaseError, match=r"2.1.0 has no release date in CHANGELOG.md"):
        release_notes(CHANGELOG.replace("2030-01-31.", opening), "2.1.0")


def test_uncommitted_changes_are_rejected() -> None:
    check_committed("")

    with pytest.raises(ReleaseError, match="not committed"):
        check_committed(" M src/copycat/handle.py")


def test_released_version_is_rejected() -> None:
    check_untagged("v2.0.0", "2.1.0")

    with pytest.raises(ReleaseError, match=r"2.1.0 was released at the tag v2.1.0"):
        check_untagged("v2.0.0\nv2.1.0", "2.1.0")


def test_tag_must_name_the_version_and_the_commit() -> None:
    check_tag("v2.1.0", "latest\nv2.1.0", "2.1.0")

    with pytest.raises(ReleaseError, match=r"the tag is v2.2.0, but .* says 2.1.0"):
        check_tag("v2.2.0", "v2.1.0\nv2.2.0", "2.1.0")
    with pytest.raises(ReleaseError, match=r"does not have the tag v2.1.0"):
        check_tag("v2.1.0", "v2.1.0rc1", "2.1.0")
