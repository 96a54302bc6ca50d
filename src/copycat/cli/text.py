"""Formats tables and numbers as plain text."""

from collections.abc import Sequence

from copycat.adapters.base import format_inline_value


def format_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format rows as a text table with aligned columns, with numeric columns aligned to the right.

    A row may have fewer cells than there are headings. Its last cell then extends across the remaining columns. Line
    breaks in cells are escaped, so cells may contain user-supplied text.
    """
    rows = [[format_inline_value(cell) for cell in row] for row in rows]
    full = [row for row in rows if len(row) == len(headings)]
    widths = [max(len(row[at]) for row in [headings, *full]) for at in range(len(headings))]
    widths[0] = max([widths[0], *(len(row[0]) for row in rows)])
    to_the_right = [bool(full) and all(_is_number(row[at]) for row in full) for at in range(len(headings))]
    lines = []
    for row in [headings, *rows]:
        cells = [
            cell.rjust(width) if right and len(row) == len(headings) else cell.ljust(width)
            for cell, width, right in zip(row, widths, to_the_right, strict=False)
        ]
        lines.append("   ".join(cells).rstrip())
    return "\n".join(lines)


def markdown_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format rows as a Markdown table, with the first column aligned left and the other columns aligned right."""
    lines = [headings, ["---", *["---:"] * (len(headings) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def format_number(number: float | None, digits: int = 0) -> str:
    """Format a number with thousands separators, or return "–" for None."""
    return "–" if number is None else f"{number:,.{digits}f}"


def _is_number(text: str) -> bool:
    return text.replace(",", "").replace(".", "", 1).isdigit()
