"""What a node reports as the fullness of its disk, on which autoscaling depends."""

import shutil
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodes.metrics import disk_fraction
from nodes.storage.state.file import StateFile


def test_a_disk_counts_as_emptier_when_data_has_left_although_the_file_keeps_its_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=10 << 20))
    with closing(StateFile(tmp_path, "disk", 256)) as file:

        def fraction_after(statement: str) -> float:
            file.do(lambda db: db.execute(statement))
            file.checkpoint()
            return disk_fraction(tmp_path, file.reusable_bytes)

        fill = "CREATE TABLE state.{} AS SELECT hash(i) AS h FROM range({}) t(i)"
        assert fraction_after(fill.format("leaving", 3_000_000)) > 0.6
        fraction_after(fill.format("staying", 100_000))
        assert fraction_after("DROP TABLE state.leaving") < 0.2
        assert file.path.stat().st_size > 20 << 20
