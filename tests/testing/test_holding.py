"""Tests of the checker for lock holders and fencing tokens, which reads the notes that clients record."""

from dataclasses import dataclass

from copycat.testing.recorder import Recorder
from copycat_trials.workload.work import HoldingNotes, judge_holders


@dataclass
class Held:
    """What a client holds, or does not any longer."""

    token: int
    lost: bool = False


class Notes(HoldingNotes):
    """Notes about a lock that allow a verdict at any time."""

    def __init__(self) -> None:
        self._recorder = Recorder()
        super().__init__(self._recorder, "lock")

    def verdict(self, *, is_shared: bool = False) -> tuple[str, ...]:
        return judge_holders(self._recorder.history, "lock", "21", is_shared=is_shared).breaches


def test_tokens_that_grow_from_holder_to_holder_are_right() -> None:
    notes = Notes()

    notes.grant("ann", 3)
    notes.use("ann", Held(3))
    notes.grant("bob", 5)
    notes.use("bob", Held(5))
    notes.grant("ann", 8)

    assert notes.verdict() == ()
    assert notes.latest == (8, "ann")


def test_a_client_that_learns_late_of_its_grant_breaks_no_rule_until_it_is_sure_to_hold() -> None:
    notes = Notes()
    notes.grant("bob", 5)

    notes.grant("ann", 3)
    assert not notes.use("ann", Held(3, lost=True))
    assert notes.verdict() == ()

    assert notes.use("ann", Held(3))
    assert notes.verdict() == ("21: lock: ann holds by token 3 while another has 5",)


def test_no_token_is_granted_twice_be_it_long_ago() -> None:
    notes = Notes()
    for who, token in (("ann", 3), ("bob", 5)):
        notes.grant(who, token)

    notes.grant("bob", 3)

    assert notes.verdict() == ("21: lock: bob was granted token 3, as ann was before",)


def test_the_tokens_of_one_client_never_fall() -> None:
    notes = Notes()
    notes.grant("ann", 5)

    notes.grant("ann", 3)

    assert notes.verdict() == ("21: lock: ann was granted token 3 after 5",)


def test_parts_of_a_resource_are_held_apart() -> None:
    notes = Notes()
    notes.grant("ann", 3, thing="left")
    notes.grant("bob", 5, thing="right")

    notes.use("ann", Held(3), thing="left")

    assert notes.verdict() == ()


def test_clients_that_are_sure_before_and_after_another_began_hold_together_with_it() -> None:
    notes, ann, bob = Notes(), Held(3), Held(5)

    notes.use("ann", ann, share=2, limit=3)
    notes.use("bob", bob, share=2, limit=3)
    assert notes.verdict(is_shared=True) == ()  # ann may have lost it in between

    notes.use("ann", ann, share=2, limit=3)
    assert notes.verdict(is_shared=True) == ("21: lock: bob holds by token 5 while [2, 2] of 3 are held",)
