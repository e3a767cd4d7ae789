"""The number of nodes that a cluster wants, and which nodes that number stands for (docs/how-to/autoscale.md)."""

import re
from dataclasses import dataclass

from bus_kv.protocol.codec import Count

NODES_MAX = 99
"""The greatest number that the setting allows. The Helm chart has the same limit."""
RANGE_PATTERN = r"^([1-9][0-9]?:[1-9][0-9]?)?\Z"


@dataclass(frozen=True, slots=True)
class Autoscaling:
    """The part of the shard map that exists while the setting `autoscale` is on."""

    wanted: Count
    """An autoscaler runs the nodes at the places 1 to `wanted`, and stops the others."""
    usable: Count
    """The nodes beyond this place are kept drained. It is never above `wanted`."""
    reason: str
    """Why the cluster wants that many, for people."""
    is_draining: bool = False
    """Whether `wanted` is about to fall to `usable`. Otherwise `usable` rises to `wanted`."""


def node_range(text: str) -> tuple[int, int] | None:
    """Return the least and the most nodes of a setting such as "3:9". Return None if it is empty or invalid."""
    if not text or not re.match(RANGE_PATTERN, text):
        return None
    least, most = map(int, text.split(":"))
    return (least, most) if least <= most else None


def place_of(node: str) -> int:
    """Return a node's place in the order in which an autoscaler starts them, or 0 if its id has no number.

    The first is n1, or NAME-0 as in a StatefulSet of Kubernetes.
    """
    found = re.search(r"(-?)([0-9]+)\Z", node)
    return int(found[2]) + len(found[1]) if found else 0
