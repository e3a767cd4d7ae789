"""The clients for Node.js and Go stay small, and their lock files work with any registry."""

import json
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CLIENTS = ROOT / "bus_kv" / "clients"


@pytest.mark.parametrize("pattern", ["js/*.ts", "go/*.go"])
def test_a_client_has_fewer_than_400_lines_of_code(pattern: str) -> None:
    lines = [
        line.strip() for path in CLIENTS.glob(pattern) for line in path.read_text().splitlines()
    ]
    assert 0 < sum(1 for line in lines if line and not line.startswith(("//", "/*", "*"))) < 400


def test_npm_packages_are_locked_by_hash_and_name_no_registry() -> None:
    packages = json.loads((CLIENTS / "js" / "package-lock.json").read_text())["packages"]
    assert "dependencies" not in packages.pop("")
    assert all("integrity" in own and "resolved" not in own for own in packages.values())
