"""Documents and comments refer only to files, sections and methods that exist. `make check` checks the links."""

import re

from bus_kv.errors import CODES
from tests.support.documents import DOCUMENTS, FILES, ROOT, SOURCES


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


def test_every_document_that_is_mentioned_exists_with_its_section():
    """A mention is a path from the root or from a folder above the file, and may have an #anchor or a "Title"."""
    kinds = (".py", ".md", ".go", ".ts", ".mjs", ".yml", ".yaml", ".toml", ".conf", ".service", ".txt")
    files = [ROOT / "nats.conf", ROOT / "README.md", *[p for p in FILES if p.suffix in kinds]]
    wrong, count = [], 0
    for file in files:
        if file.is_relative_to(ROOT / "tests") and file.parent.name == "docs":  # these name made-up pages
            continue
        text = re.sub(r"\[[^]]*\]\([^)]*\)", "", file.read_text()) if file.suffix == ".md" else file.read_text()
        if file.parent == ROOT / "docs":
            text = text.replace("`DESIGN.md`", "")  # any of them
        for path, anchor, title in re.findall(r'([\w./-]+\.md)\b(?:#([\w-]+)|, "([A-Z][^"\n]+)")?', text):
            count += 1
            pages = [folder / path for folder in file.parents if (folder / path).is_file()]
            titles = [t for page in pages for t in re.findall(r"^#+ (.+)", page.read_text(), re.MULTILINE)]
            anchors = [re.sub(r"[^\w -]", "", t).lower().replace(" ", "-") for t in titles]
            if not pages or (anchor and anchor not in anchors) or (title and title not in titles):
                wrong.append((str(file.relative_to(ROOT)), path, anchor or title))
    assert count > 50
    assert wrong == []


def test_every_error_code_is_in_the_reference():
    table = re.findall(r"^\| ([A-Z_, ]+) \|", (ROOT / "docs/reference/errors.md").read_text(), re.MULTILINE)
    assert {code for cell in table for code in cell.split(", ")} == {*CODES}


def test_every_page_is_in_the_navigation():
    listed = re.findall(r'"([\w/-]+\.md)"', (ROOT / "docs/zensical.toml").read_text())
    assert {ROOT / "docs" / page for page in listed} == {*(ROOT / "docs").rglob("*.md")}


def test_the_readme_is_short():
    assert len((ROOT / "README.md").read_text().splitlines()) <= 140


def test_the_readme_starts_with_the_two_commands_that_set_everything_up():
    start = (ROOT / "README.md").read_text().partition("\n## Start\n")[2].partition("\n## ")[0]
    assert {"demo", "test"} <= {*re.findall(r"^\$ make (\w+)", start, re.MULTILINE)}
