"""Backends for frameworks: `django`, `limits`, `langgraph` and `key_value`. Each needs the extra of its name.

They use only the public API of bus_kv. See DESIGN.md here, and docs/how-to/frameworks.md.
"""

from bus_kv.integrations.location import disconnect

__all__ = ["disconnect"]
