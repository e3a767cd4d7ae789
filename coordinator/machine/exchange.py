"""Which groups change places, so that nodes with as many groups each have as much of them, too."""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    Swap: TypeAlias = tuple[str, str, str]
    """Group, from, to."""
    Can: TypeAlias = Callable[[str, str, str], bool]

UNEVEN = 1.3
"""Two nodes stay as they are until one has this many times as much as the other."""
WORTH = 1 / 8
"""Of their difference: an exchange takes at least so much off the fuller one. Half of it makes both even."""


def is_uneven(more: float, less: float, least: float) -> bool:
    return more - less >= least and more > UNEVEN * less


def exchange(
    holds: Mapping[str, Mapping[str, float]], weights: Mapping[str, int], least: float, can: Can
) -> list[Swap]:
    """The next steps towards an even load: one group changes its node, or two change with each other.

    `holds` has the size of each group of each node. Nodes that differ by less than `least` are even. An exchange leaves
    both nodes below what the fuller one had, and their numbers of groups as even as they were. So a series of them
    ends.
    """
    levels = {node: sum(groups.values()) / weights[node] for node, groups in holds.items()}
    nodes = sorted(levels, key=lambda node: (levels[node], node))
    for full in reversed(nodes):
        for spare in nodes:
            gap = levels[full] - levels[spare]
            if not is_uneven(levels[full], levels[spare], least):
                break
            top, steps = _best(full, spare, holds, weights, can)
            if top <= levels[full] - WORTH * gap:
                return steps
    return []


def _best(
    full: str, spare: str, holds: Mapping[str, Mapping[str, float]], weights: Mapping[str, int],
    can: Can,
) -> tuple[float, list[Swap]]:  # fmt: skip
    """What the fuller of two nodes has after the best exchange, and the steps of it."""
    has, lacks = sum(holds[full].values()), sum(holds[spare].values())
    ideal = (has * weights[spare] - lacks * weights[full]) / (weights[full] + weights[spare])
    coming = [(size, id) for id, size in holds[spare].items() if can(id, spare, full)]
    if _may_give(len(holds[full]), weights[full], len(holds[spare]), weights[spare]):
        coming.append((0, ""))
    coming.sort()
    best: tuple[float, float, str, str] = (float("inf"), 0, "", "")
    for id, size in holds[full].items() if coming else ():
        if can(id, full, spare):
            at = bisect_left(coming, (size - ideal, ""))
            for back, other in coming[max(at - 1, 0) : at + 1]:
                top = max(
                    (has - size + back) / weights[full], (lacks + size - back) / weights[spare]
                )
                best = min(best, (top, size + back, id, other))
    top, _, id, other = best
    return top, [(id, full, spare), *([(other, spare, full)] if other else [])]


def _may_give(count: int, weight: int, other: int, other_weight: int) -> bool:
    """Whether the numbers of groups are as even as before when one group changes its node."""
    before = sorted((count / weight, other / other_weight))
    after = sorted(((count - 1) / weight, (other + 1) / other_weight))
    return after[::-1] <= before[::-1]
