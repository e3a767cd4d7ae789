"""What a node reports as the fullness of its disk, on which autoscaling depends."""

import shutil
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodes.storage.space import SpaceMeter, disk_space
from nodes.storage.state.file import StateFile
from tests.support.cluster import until


def test_a_disk_counts_as_emptier_when_data_has_left_although_the_file_keeps_its_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(used=0, free=10 << 20))
    with closing(StateFile(tmp_path, "disk", 256)) as file:

        def fraction_after(statement: str) -> float:
            file.do(lambda db: db.execute(statement))
            file.checkpoint()
            return disk_space(tmp_path, file.reusable_bytes).fraction

        fill = "CREATE TABLE state.{} AS SELECT hash(i) AS h FROM range({}) t(i)"
        assert fraction_after(fill.format("leaving", 3_000_000)) > 0.6
        fraction_after(fill.format("staying", 100_000))
        assert fraction_after("DROP TABLE state.leaving") < 0.2
        assert file.path.stat().st_size > 20 << 20


async def test_the_meter_goes_on_after_a_measurement_has_failed(tmp_path: Path) -> None:
    with closing(SpaceMeter(tmp_path / "data", lambda: 0)) as meter:

        async def has_measured() -> bool:
            return meter.latest is not None

        assert not await has_measured()
        (tmp_path / "data").mkdir()
        await until(has_measured)
