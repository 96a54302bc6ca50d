"""Renders individual runbooks for HTTP responses: as mobile-friendly HTML for browsers, or as plain text.

Members serve the runbooks because an on-call operator may have neither the repository nor internet access.
"""

import re
from functools import cache
from html import escape
from importlib.resources import files
from typing import Final

from copycat.io.http import HttpError

PLACE: Final = "/runbooks/"

POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'"

_HEAD: Final = """\
<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<style>
:root {{ color-scheme: light dark; font: 17px/1.5 system-ui, sans-serif; }}
body {{ max-width: 42rem; margin: 0 auto; padding: 1rem; overflow-wrap: anywhere; }}
code {{ font-size: 0.9em; }} pre {{ overflow-x: auto; }} li {{ margin: 0.5rem 0; }}
</style>
<h1>{title}</h1>
"""

_LINK: Final = re.compile(r"\[([^]]+)\]\((#?)([^)]+)\)")
_SPAN: Final = re.compile(rf"`([^`]+)`|\*\*([^*]+)\*\*|{_LINK.pattern}")
_ITEM: Final = re.compile(r"^(?:\d+\.|-) ", re.MULTILINE)

_COMMANDS: Final = """\

Tell the commands once where the members are and, with TLS, who you are (`COPYCAT_TLS`):

```
export COPYCAT_MEMBERS={addresses}
```"""


def as_text(name: str) -> str:
    """Return a runbook as plain text. `name` is the name of a problem, or the anchor of the runbook's heading.

    Raises:
        HttpError: 404 if there is no such runbook.
    """
    heading, text = _found(name)
    return _LINK.sub(_shown, f"## {heading}\n{text}").rstrip()


def _shown(link: re.Match[str]) -> str:
    """Convert a Markdown link to plain text: its label, followed by the URL path if it points to another runbook."""
    label, here, target = link.groups()
    return f"{label} ({PLACE}{target})" if here else label


def as_page(name: str, addresses: str = "") -> str:
    """Return a runbook as an HTML page.

    Args:
        addresses: The members' addresses, to show with the runbook's commands. Empty if unknown.
    """
    heading, text = _found(name)
    if addresses and "`copycat " in text:
        text = text.rstrip() + "\n" + _COMMANDS.format(addresses=addresses)
    blocks = map(_block, re.split(r"\n{2,}", text.strip()))
    return _HEAD.format(title=escape(heading.replace("_", " ").capitalize())) + "\n".join(blocks)


def _block(text: str) -> str:
    """Convert one Markdown paragraph, list, table or code block to HTML."""
    if text.startswith("```"):
        return f"<pre><code>{escape(text.strip('`').strip())}</code></pre>"
    if text.startswith("|"):
        return _table(text)
    if not _ITEM.match(text):
        return f"<p>{_spans(text)}</p>"
    kind = "ul" if text.startswith("-") else "ol"
    items = "".join(f"<li>{_spans(item)}</li>" for item in _ITEM.split(text)[1:])
    return f"<{kind}>{items}</{kind}>"


def _table(text: str) -> str:
    """Convert a Markdown table to one HTML list per row, because a phone is too narrow for the columns."""
    (_, *headings), _, *rows = (line.strip("| ").split(" | ") for line in text.splitlines())
    parts = []
    for first, *cells in rows:
        items = (f"<li><i>{_spans(name)}</i> – {_spans(cell)}</li>" for name, cell in zip(headings, cells, strict=True))
        parts.append(f"<p><b>{_spans(first)}</b></p><ul>{''.join(items)}</ul>")
    return "".join(parts)


def _spans(text: str) -> str:
    """Convert inline Markdown to HTML. Links to other runbooks are kept, and all other links become plain text."""
    parts = list[str]()
    end = 0
    for found in _SPAN.finditer(text):
        code, strong, label, here, target = found.groups()
        parts.append(escape(text[end : found.start()]))
        if code:
            parts.append(f"<code>{escape(code)}</code>")
        elif strong:
            parts.append(f"<b>{escape(strong)}</b>")
        else:
            parts.append(f'<a href="{escape(target)}">{_spans(label)}</a>' if here else _spans(label))
        end = found.end()
    return "".join([*parts, escape(text[end:])])


def _found(name: str) -> tuple[str, str]:
    if (found := _runbooks().get(name)) is None:
        raise HttpError(404, f"there is no such runbook; there are {', '.join(_runbooks())}")
    return found


@cache
def _runbooks() -> dict[str, tuple[str, str]]:
    """Return the heading and text of each runbook, by the anchor of its heading."""
    whole = files("copycat.web").joinpath("runbooks.md").read_text(encoding="utf-8")
    parts = [part.partition("\n") for part in whole.split("\n## ")[1:]]
    return {_anchor(heading): (heading, text) for heading, _, text in parts}


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
