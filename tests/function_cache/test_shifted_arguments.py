"""Tests decorators that pass the caller's arguments to other parameters than the signature says."""

from functools import wraps

import pytest

from copycat.util.forwarding import Forwarding, forwarding_of_wrapper


async def test_key_gets_the_arguments_of_the_caller_if_a_decorator_drops_the_first(memoize):
    async def list_rows(page=1, size=10):
        return list(range(size))

    @wraps(list_rows)
    async def for_tenant(*args, **kwargs):
        return await list_rows(*args[1:], **kwargs)

    cached = memoize(key=lambda tenant, page=1, size=10: (tenant, size))(for_tenant)
    for size in (2, 3):
        assert await cached("acme", size=size) == await for_tenant("acme", size=size)


async def test_argument_is_not_taken_for_a_default_if_a_decorator_passes_one_tuple(memoize):
    async def scaled_sum(numbers, factor=2):
        return sum(numbers) * factor

    @wraps(scaled_sum)
    async def variadic(*args):
        return await scaled_sum(args)

    cached = memoize()(variadic)
    for numbers in ([1], [1, 2]):
        assert await cached(*numbers) == await variadic(*numbers)


def target(*args, **kwargs):
    return args, kwargs


def call_whole(function, args, kwargs):
    return function(*args, **kwargs)


def call_without_first(function, args, kwargs):
    return function(*args[1:], **kwargs)


@pytest.mark.parametrize(
    ("wrapper", "expected"),
    [
        (lambda *args, **kwargs: target(*args[1:], **kwargs), Forwarding.UNKNOWN),
        (lambda *args: target(*args[::-1]), Forwarding.UNKNOWN),
        (lambda *args: target(*args[len(__name__) :], sep="", end=""), Forwarding.UNKNOWN),
        (lambda *args: target(*args[1 if __name__ else 0 :]), Forwarding.UNKNOWN),
        (lambda *args: target(args[0], __name__, *args[1:]), Forwarding.UNKNOWN),
        (lambda self, *rest: target(self, *rest[1:]), Forwarding.UNKNOWN),
        (lambda self, *rest: target(self, rest[1]), Forwarding.UNKNOWN),
        (lambda *args, **kwargs: target(args, kwargs), Forwarding.UNKNOWN),
        (lambda *args, **kwargs: target(args, **kwargs), Forwarding.UNKNOWN),
        (lambda *args, **kwargs: call_whole(target, args[1:], kwargs), Forwarding.UNKNOWN),
        (lambda *args, **kwargs: call_without_first(target, args, kwargs), Forwarding.UNKNOWN),
        (lambda text: target("note", text), Forwarding.UNKNOWN),
        (lambda *args, **kwargs: target(*args, end=__name__[1:], **kwargs), Forwarding.POSITIONAL_ARGUMENTS),
        (lambda *args: target(*args, sep=__name__[1:], end=repr(__name__)), Forwarding.POSITIONAL_ARGUMENTS),
        (lambda *args: target(*args, end="" if __name__ else "!"), Forwarding.POSITIONAL_ARGUMENTS),
        (lambda *args: target(*args, __name__), Forwarding.POSITIONAL_ARGUMENTS),
        (lambda text: target(text[1:]), Forwarding.POSITIONAL_ARGUMENTS),
        (lambda self, *rest, **kwargs: target(self, *rest, **kwargs), Forwarding.ALL_ARGUMENTS),
        (lambda *args, sep, end: target(*args, sep=sep, end=end), Forwarding.ALL_ARGUMENTS),
        (lambda *args, **kwargs: call_whole(target, args, kwargs), Forwarding.ALL_ARGUMENTS),
        (lambda args, end: target(args, end=end), Forwarding.ALL_ARGUMENTS),
        (lambda kwargs: target(**kwargs), Forwarding.ALL_ARGUMENTS),
    ],
)
def test_positions_are_trusted_only_if_no_argument_moves(wrapper, expected):
    assert forwarding_of_wrapper(wrapper, target, None) is expected
