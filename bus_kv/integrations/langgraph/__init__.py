"""A checkpointer and a store for LangGraph (docs/how-to/langgraph.md). Both serve blocking and asyncio graphs."""

from bus_kv.integrations.langgraph.saver import BusKVSaver
from bus_kv.integrations.langgraph.store import BusKVMemoryStore

__all__ = ["BusKVMemoryStore", "BusKVSaver"]
