"""A time limit can expire during the first call of an operation, which evaluates the operation's annotations."""

import signal

import pytest

from copycat.resource import StateMachine, command


def test_time_limit_is_not_reported_as_an_unreadable_annotation():
    class Bank(StateMachine):
        @command
        def deposit(self, amount: "signal.raise_signal(signal.SIGINT)") -> None: ...

    def expire(*_):
        raise TimeoutError

    previous = signal.signal(signal.SIGINT, expire)
    try:
        with pytest.raises(TimeoutError):
            _ = Bank.deposit._hints
    finally:
        signal.signal(signal.SIGINT, previous)
