"""The lock file of the Node.js client works with any registry."""

import json
from pathlib import Path

ROOT = Path(__file__).parents[3]
CLIENTS = ROOT / "clients"


def test_npm_packages_are_locked_by_hash_and_name_no_registry() -> None:
    packages = json.loads((CLIENTS / "js" / "package-lock.json").read_text())["packages"]
    assert [*packages.pop("")["dependencies"]] == ["@noble/hashes", "cborg"]
    assert all("integrity" in own and "resolved" not in own for own in packages.values())
