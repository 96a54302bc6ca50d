"""Tests of the checker for lock holders and fencing tokens, which reads the notes that clients record."""

from dataclasses import dataclass

from copycat.testing.recorder import Recorder
from copycat_trials.workload.work import HoldRecorder, check_mutual_exclusion


@dataclass
class Held:
    """What a client holds, or does not any longer."""

    token: int
    lost: bool = False


class Notes(HoldRecorder):
    """Notes about a lock that allow a verdict at any time."""

    def __init__(self) -> None:
        self._recorder = Recorder()
        super().__init__(self._recorder, "lock")

    def verdict(self, *, is_shared: bool = False) -> tuple[str, ...]:
        return check_mutual_exclusion(self._recorder.history, "lock", "21", is_shared=is_shared).breaches


def test_increasing_fencing_tokens_pass_the_check() -> None:
    notes = Notes()

    notes.record_grant("ann", 3)
    notes.record_still_held("ann", Held(3))
    notes.record_grant("bob", 5)
    notes.record_still_held("bob", Held(5))
    notes.record_grant("ann", 8)

    assert notes.verdict() == ()
    assert notes.latest_holder == (8, "ann")


def test_late_grant_is_a_violation_only_if_the_client_believes_it_holds_the_lock() -> None:
    notes = Notes()
    notes.record_grant("bob", 5)

    notes.record_grant("ann", 3)
    assert not notes.record_still_held("ann", Held(3, lost=True))
    assert notes.verdict() == ()

    assert notes.record_still_held("ann", Held(3))
    assert notes.verdict() == ("21: lock: ann holds by token 3 while another has 5",)


def test_checker_detects_reuse_of_an_old_fencing_token() -> None:
    notes = Notes()
    for who, token in (("ann", 3), ("bob", 5)):
        notes.record_grant(who, token)

    notes.record_grant("bob", 3)

    assert notes.verdict() == ("21: lock: bob was granted token 3, as ann was before",)


def test_checker_detects_decreasing_tokens_for_a_single_client() -> None:
    notes = Notes()
    notes.record_grant("ann", 5)

    notes.record_grant("ann", 3)

    assert notes.verdict() == ("21: lock: ann was granted token 3 after 5",)


def test_separate_parts_of_a_resource_are_checked_independently() -> None:
    notes = Notes()
    notes.record_grant("ann", 3, thing="left")
    notes.record_grant("bob", 5, thing="right")

    notes.record_still_held("ann", Held(3), thing="left")

    assert notes.verdict() == ()


def test_checker_detects_overlapping_holders_that_exceed_the_permit_limit() -> None:
    notes, ann, bob = Notes(), Held(3), Held(5)

    notes.record_still_held("ann", ann, share=2, limit=3)
    notes.record_still_held("bob", bob, share=2, limit=3)
    assert notes.verdict(is_shared=True) == ()  # ann may have lost it in between

    notes.record_still_held("ann", ann, share=2, limit=3)
    assert notes.verdict(is_shared=True) == ("21: lock: bob holds by token 5 while [2, 2] of 3 are held",)
