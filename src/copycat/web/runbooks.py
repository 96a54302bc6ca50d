"""Renders individual runbooks for HTTP responses: as mobile-friendly HTML for browsers, or as plain text.

Members serve the runbooks because an on-call operator may have neither the repository nor internet access.
"""

import re
from functools import cache
from html import escape
from importlib.resources import files
from typing import Final

from copycat.io.http import HttpError

URL_PREFIX: Final = "/runbooks/"

CONTENT_SECURITY_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'"

_HTML_HEAD: Final = """\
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
_INLINE_MARKUP: Final = re.compile(rf"`([^`]+)`|\*\*([^*]+)\*\*|{_LINK.pattern}")
_LIST_ITEM: Final = re.compile(r"^(?:\d+\.|-) ", re.MULTILINE)

_MEMBER_ADDRESSES_HINT: Final = """\

Tell the commands once where the members are and, with TLS, who you are (`COPYCAT_TLS`):

```
export COPYCAT_MEMBERS={addresses}
```"""


def render_text(name: str) -> str:
    """Return a runbook as plain text. `name` is the name of a problem, or the anchor of the runbook's heading.

    Raises:
        HttpError: 404 if there is no such runbook.
    """
    heading, text = _find_runbook(name)
    return _LINK.sub(_link_as_text, f"## {heading}\n{text}").rstrip()


def _link_as_text(link: re.Match[str]) -> str:
    """Convert a Markdown link to plain text: its label, followed by the URL path if it points to another runbook."""
    label, here, target = link.groups()
    return f"{label} ({URL_PREFIX}{target})" if here else label


def render_html(name: str, addresses: str = "") -> str:
    """Return a runbook as an HTML page.

    Args:
        addresses: The members' addresses, to show with the runbook's commands. Empty if unknown.
    """
    heading, text = _find_runbook(name)
    if addresses and "`copycat " in text:
        text = text.rstrip() + "\n" + _MEMBER_ADDRESSES_HINT.format(addresses=addresses)
    blocks = map(_render_block, re.split(r"\n{2,}", text.strip()))
    return _HTML_HEAD.format(title=escape(heading.replace("_", " ").capitalize())) + "\n".join(blocks)


def _render_block(text: str) -> str:
    """Convert one Markdown paragraph, list, table or code block to HTML."""
    if text.startswith("```"):
        return f"<pre><code>{escape(text.strip('`').strip())}</code></pre>"
    if text.startswith("|"):
        return _render_table(text)
    if not _LIST_ITEM.match(text):
        return f"<p>{_render_inline(text)}</p>"
    kind = "ul" if text.startswith("-") else "ol"
    items = "".join(f"<li>{_render_inline(item)}</li>" for item in _LIST_ITEM.split(text)[1:])
    return f"<{kind}>{items}</{kind}>"


def _render_table(text: str) -> str:
    """Convert a Markdown table to one HTML list per row, because a phone is too narrow for the columns."""
    (_, *headings), _, *rows = (line.strip("| ").split(" | ") for line in text.splitlines())
    parts = []
    for first, *cells in rows:
        items = (
            f"<li><i>{_render_inline(name)}</i> – {_render_inline(cell)}</li>"
            for name, cell in zip(headings, cells, strict=True)
        )
        parts.append(f"<p><b>{_render_inline(first)}</b></p><ul>{''.join(items)}</ul>")
    return "".join(parts)


def _render_inline(text: str) -> str:
    """Convert inline Markdown to HTML. Links to other runbooks are kept, and all other links become plain text."""
    parts = list[str]()
    end = 0
    for found in _INLINE_MARKUP.finditer(text):
        code, strong, label, here, target = found.groups()
        parts.append(escape(text[end : found.start()]))
        if code:
            parts.append(f"<code>{escape(code)}</code>")
        elif strong:
            parts.append(f"<b>{escape(strong)}</b>")
        else:
            parts.append(f'<a href="{escape(target)}">{_render_inline(label)}</a>' if here else _render_inline(label))
        end = found.end()
    return "".join([*parts, escape(text[end:])])


def _find_runbook(name: str) -> tuple[str, str]:
    if (found := _load_runbooks().get(name)) is None:
        raise HttpError(404, f"there is no such runbook; the runbooks are {', '.join(_load_runbooks())}")
    return found


@cache
def _load_runbooks() -> dict[str, tuple[str, str]]:
    """Return the heading and text of each runbook, by the anchor of its heading."""
    whole = files("copycat.web").joinpath("runbooks.md").read_text(encoding="utf-8")
    parts = [part.partition("\n") for part in whole.split("\n## ")[1:]]
    return {_heading_to_anchor(heading): (heading, text) for heading, _, text in parts}


def _heading_to_anchor(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
