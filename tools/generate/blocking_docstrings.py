"""What docstrings say otherwise where nothing is awaited."""

import re
from textwrap import fill

CLASSES = {
    "Copycat": """\
Creates, finds and deletes resources. `open` makes one. Any thread may use it, and what comes from it.

Every method waits for its result. Besides what it documents it raises ClosedError after `close`, ForkedError in a child
process, UsageError on the thread of an event loop, and the errors of its session (see `copycat.errors`).""",
    "Resource": """\
A handle on a replicated resource, for any thread. To make your own, wrap another Resource:

    class Account(blocking.Resource, of=BankAccount):
        deposit = blocking.waits(BankAccount.deposit)

Get one from `Copycat.create` or `Copycat.get`. Every call takes `timeout=` in seconds (None: no limit); every query
takes `consistency=`. What any call may raise, besides what it documents: UnknownResourceError after the resource was
deleted, and the errors of its session (see `copycat.errors`).""",
}
"""Classes of which part is written by hand."""

WORDS = {
    "A Copycat, to be opened with `async with` or `await`.": "A Copycat, opened. `close()` or its `with` ends it.",
    ", on the loop that opened this.": ".",
    "the handle has these methods.": "the handle takes these.",
    "Futures raise what": "They also raise what",
    "the future raises LockLostError when": "LockLostError, too, when",
    "at least once, and must be plain.": "at least once, on this thread.",
    " Nothing happens before the await.": "",
    "several tasks share": "several threads share",
    "the body is cancelled, and LockLostError is raised.": "`held` tells the body, and leaving raises LockLostError.",
    "the body is cancelled, and LeadershipLostError is raised.": "`term` tells the body, and leaving raises "
    "LeadershipLostError.",
    "When the leadership is lost the function is cancelled, and": "It is called on this thread. When the leadership is "
    "lost `term` tells it to return, and",
    "Cancelling this resigns.": "Ctrl-C resigns.",
    "Cancelling this returns what is being done.": "The function runs on a pool of threads, and `job` shows a loss. "
    "Ctrl-C waits for the items that are being done.",
    "`run` and `lead` stop what they started when the leadership ends.": "`run` and `lead` give a Term, which shows "
    "the loss.",
    "is cancelled, unless it is the body that resigns;": "learns of it, unless it is the body that resigns;",
    "the body is cancelled, and MembershipLostError is raised.": "reading `team` raises MembershipLostError, "
    "and so does leaving.",
    "async def lead(term: Term) -> None: # cancelled when the leadership is lost while True: await report("
    "fence=term.epoch) await asyncio.sleep(60)": "def lead(term: Term) -> None:\n"
    "        while not term.wait(60):  # True once the leadership is lost\n"
    "            report(fence=term.epoch)",
    " `await` makes a list of them.": "",
    "async ": "",
    "await ": "",
}
"""A phrase, and what stands in its place. Lines may break within it."""


def without_await(doc: str, width: int) -> str:
    """The text for those who wait. Paragraphs that have become too wide are filled anew."""
    for phrase, other in WORDS.items():
        doc = re.sub(pattern(phrase), lambda _, other=other: other, doc)  # type: ignore[misc]  # a lambda with a default
    return "\n\n".join(filled(each, width) for each in doc.split("\n\n"))


def filled(paragraph: str, width: int) -> str:
    """Rewrap a paragraph, or the items of a section such as `Args:`, if a line is wider than `width`."""
    if max(map(len, paragraph.split("\n"))) <= width:
        return paragraph
    if not re.match(r"\w+:\n", paragraph):
        return fill(paragraph, width, break_on_hyphens=False)
    title, *items = re.split(r"\n {4}(?=\S)", paragraph)
    continuation = " " * (4 if title in ("Returns:", "Yields:") else 8)
    rewrapped = (
        fill(" ".join(item.split()), width, initial_indent=" " * 4, subsequent_indent=continuation) for item in items
    )
    return "\n".join([title, *rewrapped])


def pattern(phrase: str) -> str:
    """What finds a phrase, wherever its lines break."""
    return r"\s+".join(map(re.escape, phrase.split(" ")))
