"""Draw bar charts and logarithmic line charts as plain SVG, which a web page can embed directly."""

import math
from collections.abc import Mapping, Sequence
from html import escape

from copycat.cli.text import format_number

WIDTH = 760
BAR_HEIGHT, ROW_HEIGHT = 14, 20  # the height of a bar, and the distance between rows
LABEL_WIDTH, VALUE_WIDTH = 300, 90  # space for labels on the left and values on the right
GROUP_LABEL_WIDTH = 110
TOP_MARGIN = 34
BOTTOM_MARGIN = 12
PLOT_HEIGHT = 260
PLOT_LEFT = 80
COLOURS = ("#3465a4", "#c4501b", "#4e9a06", "#75507b", "#8f6f00", "#555753")


def bar_chart(title: str, values: Sequence[tuple[str, float]], digits: int = 0) -> str:
    """Draw a horizontal bar chart with one bar for each (label, value) pair. The axis starts at 0."""
    most = max((value for _, value in values), default=0.0)
    bar_width_max = WIDTH - LABEL_WIDTH - VALUE_WIDTH
    parts = []
    for number, (name, value) in enumerate(values):
        y = TOP_MARGIN + number * ROW_HEIGHT
        length = bar_width_max * value / most if most else 0.0
        parts += [
            svg_text(LABEL_WIDTH - 8, y + BAR_HEIGHT - 3, name, "end"),
            f'<rect x="{LABEL_WIDTH}" y="{y}" width="{length:.1f}" height="{BAR_HEIGHT}" fill="{COLOURS[0]}"/>',
            svg_text(LABEL_WIDTH + length + 6, y + BAR_HEIGHT - 3, format_number(value, digits)),
        ]
    return svg_document(title, TOP_MARGIN + len(values) * ROW_HEIGHT + BOTTOM_MARGIN, parts)


def grouped_bar_chart(title: str, groups: Mapping[str, Mapping[str, float]]) -> str:
    """Draw groups of horizontal bars on one axis that starts at 0. A name has the same colour in every group.

    Args:
        groups: For the heading of each group, the value of each of its bars by name.
    """
    most = max((value for bars in groups.values() for value in bars.values()), default=0.0)
    names = list(dict.fromkeys(name for bars in groups.values() for name in bars))
    bar_width_max = WIDTH - GROUP_LABEL_WIDTH - VALUE_WIDTH
    parts = []
    y = TOP_MARGIN
    for heading, bars in groups.items():
        parts.append(svg_text(12, y + BAR_HEIGHT - 3, heading))
        y += ROW_HEIGHT
        for name, value in bars.items():
            length = bar_width_max * value / most if most else 0.0
            colour = COLOURS[names.index(name) % len(COLOURS)]
            parts += [
                svg_text(GROUP_LABEL_WIDTH - 8, y + BAR_HEIGHT - 3, name, "end"),
                f'<rect x="{GROUP_LABEL_WIDTH}" y="{y}" width="{length:.1f}" height="{BAR_HEIGHT}" fill="{colour}"/>',
                svg_text(GROUP_LABEL_WIDTH + length + 6, y + BAR_HEIGHT - 3, format_number(value)),
            ]
            y += ROW_HEIGHT
        y += BOTTOM_MARGIN
    return svg_document(title, y, parts)


def line_chart(title: str, series: Mapping[str, Sequence[tuple[float, float]]], digits: int = 0) -> str:
    """Draw a line for each series of (x, y) points.

    The y axis starts at 0. The x axis is logarithmic, so every x must be positive.
    """
    points = [point for line in series.values() for point in line]
    most = max((y for _, y in points), default=0.0)
    first, last = _exponent_range([x for x, _ in points])
    right = WIDTH - VALUE_WIDTH
    bottom = TOP_MARGIN + PLOT_HEIGHT

    def svg_point(x: float, y: float) -> str:
        across = (math.log10(x) - first) / (last - first)
        return f"{PLOT_LEFT + (right - PLOT_LEFT) * across:.1f},{bottom - (PLOT_HEIGHT * y / most if most else 0):.1f}"

    parts = [f'<path d="M{PLOT_LEFT},{TOP_MARGIN}V{bottom}H{right}" fill="none" stroke="#888"/>']
    parts += [
        svg_text(PLOT_LEFT - 6, TOP_MARGIN + 8, format_number(most, digits), "end"),
        svg_text(PLOT_LEFT - 6, bottom, "0", "end"),
    ]
    for power in range(first, last + 1):
        x = PLOT_LEFT + (right - PLOT_LEFT) * (power - first) / (last - first)
        parts.append(svg_text(x, bottom + 16, format_number(10.0**power), "middle"))
    for number, (name, line) in enumerate(series.items()):
        colour = COLOURS[number % len(COLOURS)]
        path = " ".join(svg_point(x, y) for x, y in line)
        parts.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2"/>')
        parts.append(svg_text(PLOT_LEFT, bottom + 36 + number * ROW_HEIGHT, name, colour=colour))
    return svg_document(title, bottom + 32 + len(series) * ROW_HEIGHT, parts)


def curve_chart(
    title: str, series: Mapping[str, Sequence[tuple[float, float]]], x_label: str, goal: float | None = None
) -> str:
    """Draw a line with dots for each series of positive (x, y) points, on two logarithmic axes with a grid.

    Args:
        goal: A y value to mark with a dashed line.
    """
    goals = [] if goal is None else [goal]
    x_ticks = _enclosing_ticks([x for line in series.values() for x, _ in line])
    y_ticks = _enclosing_ticks([*goals, *(y for line in series.values() for _, y in line)])
    right = WIDTH - VALUE_WIDTH // 2
    bottom = TOP_MARGIN + PLOT_HEIGHT

    def svg_x(x: float) -> float:
        return round(PLOT_LEFT + (right - PLOT_LEFT) * math.log(x / x_ticks[0], x_ticks[-1] / x_ticks[0]), 1)

    def svg_y(y: float) -> float:
        return round(bottom - PLOT_HEIGHT * math.log(y / y_ticks[0], y_ticks[-1] / y_ticks[0]), 1)

    parts = [svg_text((PLOT_LEFT + right) / 2, bottom + 34, x_label, "middle")]
    for x in x_ticks:
        parts.append(f'<path d="M{svg_x(x)},{TOP_MARGIN}V{bottom}" stroke="#ddd"/>')
        parts.append(svg_text(svg_x(x), bottom + 16, f"{x:,g}", "middle"))
    for y in y_ticks:
        parts.append(f'<path d="M{PLOT_LEFT},{svg_y(y)}H{right}" stroke="#ddd"/>')
        parts.append(svg_text(PLOT_LEFT - 6, svg_y(y) + 4, f"{y:,g}", "end"))
    parts += [f'<path d="M{PLOT_LEFT},{svg_y(y)}H{right}" stroke="#222" stroke-dasharray="4 4"/>' for y in goals]
    for number, (name, line) in enumerate(series.items()):
        colour = COLOURS[number % len(COLOURS)]
        path = " ".join(f"{svg_x(x)},{svg_y(y)}" for x, y in line)
        parts.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2"/>')
        parts += [f'<circle cx="{svg_x(x)}" cy="{svg_y(y)}" r="3" fill="{colour}"/>' for x, y in line]
        parts.append(svg_text(PLOT_LEFT, bottom + 48 + number * ROW_HEIGHT, f"● {name}", colour=colour))
    return svg_document(title, bottom + 44 + len(series) * ROW_HEIGHT, parts)


def _enclosing_ticks(values: Sequence[float]) -> list[float]:
    """Return the shortest run of at least two of …, 0.5, 1, 2, 5, 10, … that encloses all values."""
    first, last = _exponent_range(values)
    ticks = [digit * 10.0**power for power in range(first, last + 1) for digit in (1, 2, 5)]
    start = max(sum(tick <= min(values, default=1.0) for tick in ticks) - 1, 0)
    end = sum(tick < max(values, default=1.0) for tick in ticks)
    return ticks[start : max(end, start + 1) + 1]


def _exponent_range(values: Sequence[float]) -> tuple[int, int]:
    """Return the exponents of the powers of ten that enclose all values. The exponents differ by at least 1."""
    first = math.floor(math.log10(min(values, default=1.0)))
    last = math.ceil(math.log10(max(values, default=1.0)))
    return first, max(last, first + 1)


def svg_text(x: float, y: float, text: str, anchor: str = "start", colour: str = "#222") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" fill="{colour}">{escape(text)}</text>'


def svg_document(title: str, height: int, parts: Sequence[str]) -> str:
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif"'
    return "\n".join(
        [
            f'{head} font-size="12">',
            f'<rect width="{WIDTH}" height="{height}" fill="#fff"/>',
            f'<text x="12" y="20" font-size="14" fill="#222">{escape(title)}</text>',
            *parts,
            "</svg>\n",
        ]
    )
