"""The plots of the benchmarks: SVG for light and dark pages. The same figures always give the same file."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil, floor, log10
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from tests.bench.rounds import Spread

    Lines = Mapping[str, Mapping[int, Spread]]
    """The name of a line -> x -> y."""

_PANEL_WIDTH, _LINE_HEIGHT = 440, 26
_CHARACTER_WIDTH, _VALUE_WIDTH = 7, 70
_AXES_WIDTH, _AXES_HEIGHT = 340, 170
# The picture has its own background, because a page may be dark while the system is light.
_STYLE = """
svg { --paper: #ffffff; --ink: #1f2328; --ours: #0969da; --peer: #afb8c1; font: 13px system-ui, sans-serif }
@media (prefers-color-scheme: dark) { svg { --paper: #1e2129; --ink: #e6edf3; --ours: #4493f8; --peer: #59636e } }
text { fill: var(--ink) } path { stroke: var(--ink) } .grid { stroke: var(--peer); stroke-width: 0.5 }
.paper { fill: var(--paper) } .ours { fill: var(--ours) } .peer { fill: var(--peer) }
"""
_STROKES = (
    "stroke: var(--ours); stroke-width: 3",
    "stroke: #8c959f; stroke-width: 2; stroke-dasharray: 2 3",
    "stroke: #1a9f6b; stroke-width: 2; stroke-dasharray: 8 4",
    "stroke: #d9730d; stroke-width: 2",
)
"""The lines differ without their colors too."""


def picture(title: str, width: int, height: int, parts: Sequence[str]) -> str:
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">',
        f"<title>{title}</title>",
        f"<style>{_STYLE}</style>",
        '<rect class="paper" width="100%" height="100%" rx="6"/>',
    ]
    return "\n".join([*head, *parts, "</svg>\n"])


def _in_two_columns(title: str, panels: Sequence[list[str]], panel_height: int, note: str = "") -> str:
    """Each panel has its own origin, at its top left."""
    bottom, parts = ceil(len(panels) / 2) * panel_height, []
    for i, panel in enumerate(panels):
        parts += [f'<g transform="translate({i % 2 * _PANEL_WIDTH} {i // 2 * panel_height})">', *panel, "</g>"]
    if note:
        parts.append(f'<text x="16" y="{bottom + 8}">{note}</text>')
    return picture(title, 2 * _PANEL_WIDTH, bottom + _LINE_HEIGHT * bool(note), parts)


def _heading(title: str, hint: str) -> str:
    return f'<text x="16" y="{_LINE_HEIGHT}"><tspan font-weight="bold">{title}</tspan> ({hint})</text>'


# ---- bars ----


@dataclass(frozen=True, slots=True)
class Bar:
    name: str
    value: Spread
    is_marked: bool
    remark: str = ""
    """It follows the value."""


@dataclass(frozen=True, slots=True)
class BarPanel:
    title: str
    hint: str
    bars: Sequence[Bar]


def bar_plot(title: str, panels: Sequence[BarPanel], note: str = "") -> str:
    """A bar is a median, and its line is the range of the rounds."""
    height = _LINE_HEIGHT * (max(len(panel.bars) for panel in panels) + 2)
    return _in_two_columns(title, [*map(_bars, panels)], height, note)


def _bars(panel: BarPanel) -> list[str]:
    parts = [_heading(panel.title, panel.hint)]
    zero = 24 + _CHARACTER_WIDTH * max(len(bar.name) for bar in panel.bars)
    room = _PANEL_WIDTH - zero - _VALUE_WIDTH - _CHARACTER_WIDTH * max(len(bar.remark) for bar in panel.bars)
    scale = room / (max(bar.value.max for bar in panel.bars) or 1)
    for i, bar in enumerate(panel.bars):
        y, kind = (i + 2) * _LINE_HEIGHT, "ours" if bar.is_marked else "peer"
        low, high = (round(zero + scale * value) for value in (bar.value.min, bar.value.max))
        parts += [
            f'<text x="{zero - 8}" y="{y}" text-anchor="end">{bar.name}</text>',
            f'<rect class="{kind}" x="{zero}" y="{y - 14}" width="{scale * bar.value.median:.1f}" height="18"/>',
            f'<path d="m{low} {y - 9}v8m0 -4h{high - low}m0 -4v8" fill="none"/>',
            f'<text x="{high + 8}" y="{y}">{str(bar.value).split()[0]}{bar.remark}</text>',
        ]
    return parts


# ---- lines ----


def line_plot(title: str, x_unit: str, panels: Mapping[str, Lines]) -> str:
    """Both axes are logarithmic. A line joins medians, and its marks are the ranges of the rounds.

    All panels have the same lines, at most four. The first is emphasized.
    """
    legend = [_heading("Logarithmic axes", "a mark is the range of the rounds")]
    for i, name in enumerate(next(iter(panels.values()))):
        y = (i + 2) * _LINE_HEIGHT + 8
        legend += [f'<path d="M64 {y - 4}h28" style="{_STROKES[i]}"/>', f'<text x="100" y="{y}">{name}</text>']
    drawn = [[_heading(name, "lower is better"), *_lines(lines, x_unit)] for name, lines in panels.items()]
    return _in_two_columns(title, [*drawn, legend], _AXES_HEIGHT + 4 * _LINE_HEIGHT)


def _lines(lines: Lines, x_unit: str) -> list[str]:
    left, bottom = 64, _AXES_HEIGHT + 44
    xs = sorted({x for line in lines.values() for x in line})
    # A very short round may have no call, or use less than one clock tick.
    ys = [y for line in lines.values() for spread in line.values() for y in (spread.min, spread.max) if y] or [1.0]
    lowest, highest = floor(log10(min(ys))), floor(log10(max(ys))) + 1

    def across(x: int) -> int:
        return round(left + 16 + (_AXES_WIDTH - 32) * log10(x / xs[0]) / (log10(xs[-1] / xs[0]) or 1))

    def down(y: float) -> int:
        return round(bottom - _AXES_HEIGHT * (log10(y or min(ys)) - lowest) / (highest - lowest))

    parts = [f'<text x="{across(x)}" y="{bottom + 18}" text-anchor="middle">{x:,}</text>' for x in xs]
    parts.append(f'<text x="{left + _AXES_WIDTH // 2}" y="{bottom + 36}" text-anchor="middle">{x_unit}</text>')
    steps = (1, 3) if highest - lowest <= 3 else (1,)
    for y in [*(step * 10.0**power for power in range(lowest, highest) for step in steps), 10.0**highest]:
        parts.append(f'<path class="grid" d="M{left} {down(y)}h{_AXES_WIDTH}"/>')
        parts.append(f'<text x="{left - 6}" y="{down(y) + 4}" text-anchor="end">{y:,g}</text>')
    for line, stroke in zip(lines.values(), _STROKES, strict=False):
        points = "L".join(f"{across(x)} {down(y.median)}" for x, y in line.items())
        ranges = "".join(f"M{across(x) - 3} {down(y.min)}h6m-3 0V{down(y.max)}m-3 0h6" for x, y in line.items())
        parts.append(f'<path d="M{points}" fill="none" style="{stroke}"/>')
        parts.append(f'<path d="{ranges}" fill="none" style="{stroke}; stroke-width: 1; stroke-dasharray: none"/>')
    return parts
