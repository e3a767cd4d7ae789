"""A handle and its blocking form have every method and option of the client that concerns one keyspace."""

from collections.abc import Callable
from inspect import Parameter, getmembers, isfunction, signature
from typing import get_args, get_type_hints

import pytest

import bus_kv
from bus_kv import BlockingHandle, BlockingHandleTransaction, Client, HandleTransaction, KeyspaceHandle, Transaction
from bus_kv.client.admin import Administration


def methods(cls: type) -> dict[str, Callable[..., object]]:
    return {name: method for name, method in getmembers(cls, isfunction) if name[0] != "_"}


def arguments(method: Callable[..., object]) -> set[str]:
    """Return the names of the parameters, including those that a TypedDict declares for `**options`."""
    names = {*signature(method).parameters}
    if "options" in names:
        names |= get_args(get_type_hints(method)["options"])[0].__annotations__.keys()
    return names - {"options"}


def takes_keyspace(method: Callable[..., object]) -> bool:
    keyspace = signature(method).parameters.get("keyspace")
    return keyspace is not None and keyspace.kind is Parameter.KEYWORD_ONLY


def test_a_handle_has_every_method_that_takes_a_keyspace() -> None:
    data = {name: m for name, m in methods(Client).items() if not hasattr(Administration, name)}
    wanted = {name: arguments(m) - {"keyspace"} for name, m in data.items() if takes_keyspace(m)}
    own = methods(KeyspaceHandle)
    assert {name: arguments(own[name]) for name in own.keys() - {"update", "mirror", "within"}} == wanted


def test_its_transaction_has_every_method_of_a_transaction() -> None:
    wanted = {name: arguments(m) - {"keyspace"} for name, m in methods(Transaction).items() if name != "validate"}
    assert {name: arguments(m) for name, m in methods(HandleTransaction).items()} == wanted


@pytest.mark.parametrize(
    ("blocking", "original"),
    [
        (BlockingHandle, KeyspaceHandle),
        (BlockingHandleTransaction, HandleTransaction),
        (bus_kv.BlockingMirror, bus_kv.Mirror),
    ],
)
def test_the_blocking_form_has_the_same_methods(blocking: type, original: type) -> None:
    wanted = {name: [*signature(m).parameters] for name, m in methods(original).items()}
    assert {name: [*signature(m).parameters] for name, m in methods(blocking).items()} == wanted
