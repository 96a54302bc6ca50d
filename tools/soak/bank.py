"""A user-defined state machine with a large state, which every member of the soak test loads."""

from copycat.resource import StateMachine, command, query


class Bank(StateMachine, name="soak.bank"):
    """Numbered accounts and their balances."""

    accounts: dict[int, int]

    def __init__(self) -> None:
        self.accounts = {}

    @command
    def open_accounts(self, start: int, stop: int) -> None:
        """Open the accounts in a range. Accounts that exist keep their balance."""
        for account in range(start, stop):
            self.accounts.setdefault(account, 0)

    @command
    def deposit(self, account: int) -> int:
        """Add one to an account, and return its new balance."""
        self.accounts[account] += 1
        return self.accounts[account]

    @query
    def count_accounts(self) -> int:
        return len(self.accounts)

    @query
    def balances(self) -> dict[int, int]:
        """Return the balances that are not zero."""
        return {account: balance for account, balance in self.accounts.items() if balance}
