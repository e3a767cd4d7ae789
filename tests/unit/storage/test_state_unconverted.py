"""State files that release 0.3.0 has not converted to format 2, although their directory has that format."""

from contextlib import closing
from pathlib import Path

import duckdb
import pytest

from nodes.storage.damage import DiskError
from nodes.storage.state.file import STATE_NAME
from tests.support.state import State, Writer, puts, tokens

UNCONVERTED = {
    "not begun": "DROP TABLE large; DROP TABLE pieces; DROP TABLE key_lots; DROP TABLE purges",
    "half done": "CREATE TABLE oplog_2 AS FROM oplog LIMIT 0",
}
pytestmark = pytest.mark.parametrize("statements", UNCONVERTED.values(), ids=UNCONVERTED)


def close_and_alter(state: State, statements: str) -> None:
    state.store.close()
    with duckdb.connect(state.store.path) as db:
        db.execute(statements)


def test_a_file_with_data_is_refused_with_the_remedy_and_left_as_it_is(tmp_path: Path, statements: str) -> None:
    state = State(tmp_path)
    state.ask(Writer().flush(puts(tokens(b"key"))))
    close_and_alter(state, statements)
    before = (tmp_path / STATE_NAME).read_bytes()
    with pytest.raises(DiskError, match=r'is intact.*release 0\.3\.0 until it logs "the state has format 2"'):
        State(tmp_path)
    assert (tmp_path / STATE_NAME).read_bytes() == before


def test_an_empty_file_is_created_anew(tmp_path: Path, statements: str) -> None:
    close_and_alter(State(tmp_path), statements)
    state, large = State(tmp_path), bytes(9000)
    with closing(state.store):
        state.ask(Writer().flush(puts(tokens(b"key"), large)))
        assert state.records(tokens(b"key"))[0][1] == large
