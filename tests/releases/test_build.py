"""Tests of the release notes, and of the checks that `make release` runs before it builds."""

import pytest
from tools.release.build import ReleaseError, check_committed_and_untagged, release_notes

CHANGELOG = """\
# Changelog

What people notice.

**To upgrade**, [restart it](docs/how-to/upgrade-a-cluster.md).

## 2.1.0

### Fixed

- A [lock](docs/resources/lock.md) is free.

## 2.0.0

- Something else.
"""


def test_release_notes_have_latest_section_and_upgrade_steps_without_broken_links() -> None:
    assert release_notes(CHANGELOG, "2.1.0") == (
        "# Copycat 2.1.0\n\n**To upgrade**, restart it.\n\n### Fixed\n\n- A lock is free.\n"
    )


def test_version_numbers_must_agree() -> None:
    with pytest.raises(ReleaseError, match=r"CHANGELOG.md is 2.1.0, and src/copycat/util/release.py says 2.2.0"):
        release_notes(CHANGELOG, "2.2.0")


@pytest.mark.parametrize(
    ("status", "tags", "message"),
    [(" M src/copycat/handle.py", "", "not committed"), ("", "v2.0.0\nv2.1.0", "2.1.0 was released at the tag v2.1.0")],
)
def test_uncommitted_changes_and_released_versions_are_rejected(status: str, tags: str, message: str) -> None:
    with pytest.raises(ReleaseError, match=message):
        check_committed_and_untagged(status, tags, "2.1.0")

    check_committed_and_untagged("", "v2.0.0", "2.1.0")
