"""Renders the tables of tests/endpoints/answers.md."""


def render_tables(introduction, heading_mark, columns, rows_by_title):
    """Render a section for each table. A table that mostly repeats a complete one shows only the rows that differ."""
    parts = [introduction.rstrip()]
    header = [f"| | {' | '.join(columns)} |", f"|---|{'---|' * len(columns)}"]
    printed = {}
    for title, rows in rows_by_title.items():
        differences = {other: [row for row in rows if row not in theirs] for other, theirs in printed.items()}
        closest = min(differences, key=lambda other: len(differences[other]), default=None)
        parts.append(f"{heading_mark} {title}")
        if closest is None or len(differences[closest]) > len(rows) / 2:
            printed[title] = rows
            parts.append("\n".join([*header, *rows]))
        elif differences[closest]:
            parts += [f"As for {closest.lower()}, except:", "\n".join([*header, *differences[closest]])]
        else:
            parts.append(f"As for {closest.lower()}.")
    return "\n\n".join(parts) + "\n"
