"""A site that takes one turn of a LangGraph thread for each request. The state exceeds a value."""

import asyncio
import operator
import os
from hashlib import shake_128
from typing import Annotated, TypedDict

from flask import Flask
from langgraph.graph import START, StateGraph

from bus_kv.integrations.langgraph import BusKVMemoryStore, BusKVSaver


class Turns(TypedDict):
    turns: Annotated[list[int], operator.add]
    document: bytes


def document_after(turns):
    return shake_128(b"%d" % turns).digest(1_100_000)


def take_turn(state, config, runtime):
    turn = len(state["turns"]) + 1
    assert turn == 1 or state["document"] == document_after(turn - 1)
    runtime.store.put(("turns", config["configurable"]["thread_id"]), str(turn), {"worker": os.getpid()})
    return {"turns": [turn], "document": document_after(turn)}


saver, store = BusKVSaver(os.environ["ADAPTER_URL"]), BusKVMemoryStore(os.environ["ADAPTER_URL"])
graph = StateGraph(Turns).add_node(take_turn).add_edge(START, "take_turn").compile(saver, store=store)
app = Flask(__name__)


@app.route("/<int:thread>")
def turn(thread):
    config = {"configurable": {"thread_id": str(thread)}}
    state = asyncio.run(graph.ainvoke({"turns": []}, config)) if thread % 2 else graph.invoke({"turns": []}, config)
    return {"worker": os.getpid(), "turns": state["turns"]}
