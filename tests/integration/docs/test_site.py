"""`make docs` refuses a dead link or anchor, and keeps the links that leave docs/ alive."""

import re
from pathlib import Path

import pytest

from tests.docs.site import build

pytestmark = pytest.mark.slow


def build_with(link: str, root: Path) -> str:
    (root / "docs").mkdir()
    (root / "docs/zensical.toml").write_text('[project]\nsite_name = "test"\ndocs_dir = "pages"\n')
    (root / "docs/index.md").write_text(f"# Home\n\n[link]({link})\n")
    (root / "NOTES.md").write_text("# Notes\n\n## Why\nSee [the code](code.py).\n")
    (root / "code.py").write_text("apple = 1\n")
    return build(root, root / "build")


@pytest.mark.parametrize("link", ["absent.md", "../absent.py", "#absent", "../NOTES.md#absent"])
def test_a_dead_link_fails_the_build(link: str, tmp_path: Path) -> None:
    assert "absent" in build_with(link, tmp_path)


def test_links_that_leave_the_pages_lead_to_the_files(tmp_path: Path) -> None:
    assert build_with("../NOTES.md#why", tmp_path) == ""
    folder = tmp_path / "build/site"
    for label in ("link", "the code"):
        (path,) = re.findall(rf'href="([^"#]+)[^"]*">{label}<', (folder / "index.html").read_text())
        folder /= path
    assert "apple" in (folder / "index.html").read_text()
