"""`make docs` refuses a dead link or anchor, and keeps the links that leave docs/ alive. The site needs no internet."""

import re
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest
from playwright.async_api import expect

from tests.docs.site import MERMAID, ROOT, build
from tests.support.console import chromium, page_of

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


@pytest.fixture
def site_url(tmp_path: Path) -> Iterator[str]:
    if not MERMAID.exists():
        pytest.skip("needs Mermaid: make docs")
    assert build(ROOT, tmp_path) == ""
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path / "site")
    ) as server:
        Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


async def test_the_site_shows_its_picture_and_diagrams_without_the_internet(site_url: str, tmp_path: Path) -> None:
    pages = tmp_path / "pages"
    diagrams = {p.relative_to(pages): n for p in pages.rglob("*.md") if (n := p.read_text().count("```mermaid"))}
    assert diagrams
    async with chromium() as browser, page_of(browser, site_url) as page:  # fails on a request to another origin
        assert await page.locator("article img").evaluate("picture => picture.naturalWidth")
        for path, count in diagrams.items():
            await page.goto(f"{site_url}/{path.with_suffix('.html')}")
            await expect(page.locator("div.mermaid")).to_have_count(
                count
            )  # the theme replaces a `pre` once it is drawn
