"""Documents and comments refer only to files and methods that exist."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
PACKAGES = ("bus_kv", "nodes", "coordinator", "observability", "tests", "clients", "deploy")
FILES = [p for name in PACKAGES for p in (ROOT / name).rglob("*") if "node_modules" not in p.parts]
SOURCES = {path: path.read_text() for path in FILES if path.suffix == ".py"}
DOCUMENTS = [ROOT / "README.md", *[path for path in FILES if path.suffix == ".md"]]


def mentions(pattern: str) -> list[tuple[str, str]]:
    """Return (file, match) from all documents and all production code."""
    texts = {path: text for path, text in SOURCES.items() if ROOT / "tests" not in path.parents}
    texts |= {path: path.read_text() for path in DOCUMENTS}
    return [(str(path.relative_to(ROOT)), match) for path, text in texts.items() for match in re.findall(pattern, text)]


def test_every_file_that_is_mentioned_exists():
    paths = "".join(f"{path}\n" for path in SOURCES)
    assert [m for m in mentions(r"\w[\w/]*\.py\b") if f"/{m[1]}\n" not in paths] == []


def test_every_method_that_is_mentioned_exists():
    def exists(name: str) -> bool:
        owner, member = name.split(".")
        return any(
            re.search(rf"class {owner}\b", text) and re.search(rf"\b{member}\b[^`]", text)
            for text in SOURCES.values()
            if f"class {owner}" in text
        )

    assert [m for m in mentions(r"`([A-Z][a-z]\w+\.\w+)`") if not exists(m[1])] == []
