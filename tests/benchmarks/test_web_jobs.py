"""The checks of `tools.endurance.web_jobs` notice the faults that they look for."""

import pytest
from tools.endurance.web_jobs.journal import Journal, count_skipped_runs


@pytest.mark.parametrize(("key", "is_exclusive", "overlaps"), [(2, True, 1), (2, False, 0), (1, False, 1)])
def test_journal_notices_an_overlap(tmp_path, key, is_exclusive, overlaps):
    journal = Journal(tmp_path)
    with journal.execute("job", 1, is_exclusive=is_exclusive), journal.execute("job", key, is_exclusive=is_exclusive):
        pass
    with pytest.raises(KeyError), journal.execute("job", 1, is_exclusive=is_exclusive):
        raise KeyError

    assert [len(journal.read(what)) for what in ("start", "finish", "overlap")] == [3, 2, overlaps]


def test_extra_run_does_not_replace_a_scheduled_run():
    assert count_skipped_runs({7, 10, 20, 30}, 10, 7, 39) == 0
    assert count_skipped_runs({20, 29}, 10, 10, 30) == 2
