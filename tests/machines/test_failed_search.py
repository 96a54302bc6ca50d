"""A search for mistakes that fails is logged, so that it does not look like a class without mistakes."""

from copycat.resource import StateMachine, command
from copycat.resource.checks import determinism


def test_failed_search_warns_once_and_raises_nothing(monkeypatch, caplog):
    class Shop(StateMachine):
        @command
        def sell(self) -> None: ...

    def fail(_text):
        raise RecursionError("too deep")

    monkeypatch.setattr(determinism, "definitions_in", fail)

    assert determinism.find_suspects(Shop()) == ()
    assert not determinism.has_varying_default(Shop, Shop, "total")
    assert caplog.messages == [
        "Shop cannot be checked completely, so mistakes in it may go unnoticed: RecursionError('too deep')"
    ]
