"""The documents and the Python sources of the repository."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("bus_kv", "nodes", "coordinator", "observability", "tests", "clients", "deploy", "docs")
FILES = [p for name in PACKAGES for p in (ROOT / name).rglob("*") if {"node_modules", "dist"}.isdisjoint(p.parts)]
SOURCES = {path: path.read_text() for path in FILES if path.suffix == ".py"}
DOCUMENTS = [ROOT / "README.md", *[path for path in FILES if path.suffix == ".md"]]
