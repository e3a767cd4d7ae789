"""Builds the site from a copy of docs/.

A page links to any file of the repository by its relative path, as plain Markdown needs. The repository has no
public address, so the copy gets a page below source/ for each file outside docs/ that a link reaches.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
BUILD = ROOT / "build" / "docs"
MERMAID = Path(__file__).parent / "node_modules" / "@mermaid-js" / "tiny"
"""Draws the diagrams. `make docs` installs it. `make check` checks the links without it."""
LINK = re.compile(r"\]\((?!\w+:)([^)#\s]*)(#[^)\s]*)?\)")
"""A link within the repository: its path and its anchor."""
FENCE = re.compile(r"(^ *```.*?^ *```$)", re.DOTALL | re.MULTILINE)
_BEFORE_LIST = re.compile(r"^(?![-|\s]|\d+\. )(.+\n)(?=- |1\. |\|)", re.MULTILINE)
"""GitHub lets a list or a table follow a paragraph directly. The site needs an empty line."""
_NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n"


def build(root: Path = ROOT, folder: Path = BUILD) -> str:
    """Build the site in `folder`/site. Return what is wrong, or nothing."""
    docs, pages = root / "docs", folder / "pages"
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(docs, pages)
    (pages / "zensical.toml").rename(folder / "zensical.toml")
    if MERMAID.exists():  # with its licences
        shutil.copytree(MERMAID, pages / "mermaid", ignore=shutil.ignore_patterns("*.md", "*.json"))
    # Documents that no page links to are built too, so that their links are checked.
    folders = [one for one in root.glob("[!.]*/") if one.name not in ("build", "dist")]
    files = [*root.glob("*.md"), *docs.rglob("*.md"), *[page for one in folders for page in one.rglob("DESIGN.md")]]
    problems = []

    def place(file: Path) -> Path:
        if file.is_relative_to(docs) and file.is_file():
            return pages / file.relative_to(docs)
        # The builder skips hidden folders, and takes README.md for the index of its folder.
        return pages / "source" / (re.sub(r"\W", "-", str(file.relative_to(root))).strip("-") + ".md")

    for file in files:  # the list grows

        def relink(link: re.Match[str], file: Path = file) -> str:
            target = Path(os.path.normpath(file.parent / link[1])) if link[1] else file
            if not (target.exists() and target.is_relative_to(root)):
                problems.append(f"{file.relative_to(root)}: the link to {link[1]} leads nowhere")
                return link[0]
            if place(target).suffix == ".md" and target not in files:
                files.append(target)
            return f"]({os.path.relpath(place(target), place(file).parent)}{link[2] or ''})"

        if file.suffix == ".md":
            parts = FENCE.split(file.read_text())
            parts[::2] = [_BEFORE_LIST.sub(r"\1\n", LINK.sub(relink, prose)) for prose in parts[::2]]
            text = "".join(parts)
            if "```mermaid" in text and MERMAID.exists():  # otherwise the theme would load it from the internet
                script = os.path.relpath(pages / "mermaid/dist/mermaid.tiny.js", place(file).parent)
                text += f'\n<script src="{script}"></script>\n'
        else:
            content = file.read_text() if file.is_file() else "\n".join(sorted(p.name for p in file.glob("[!_.]*")))
            text = f"# `{file.relative_to(root)}`\n\n`````{file.suffix[1:] or 'text'}\n{content}\n`````\n"
        place(file).parent.mkdir(exist_ok=True)
        place(file).write_text(text if file.is_relative_to(docs) else _NOT_SEARCHED + text)
    if problems:
        return "\n".join(problems)
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    built = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    # The builder colours its report even in a pipe, and ends it with a traceback.
    report = re.sub(r"\x1b\[[\d;]*m", "", built.stdout + built.stderr)
    report = re.sub(r"Traceback.*\n( .*\n)*", "", report)
    return f"{report}Correct these pages in docs/. A page below source/ is that file." if built.returncode else ""
