"""A state machine that a test and the program that it starts both import."""

from copycat.resource import StateMachine, query


class Shop(StateMachine):
    """What another process needs to call the class of the same name in `test_end_of_program.BLOCKED_EXIT`."""

    @query
    def hang(self) -> None: ...
