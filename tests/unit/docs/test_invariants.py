"""Each rule has one number, which docs/invariants.md defines. Nothing cites a number that it lacks."""

import re
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/invariants.md"
FOLDERS = ("bus_kv", "nodes", "coordinator", "observability", "tests", "clients", "deploy", "docs")
NUMBER = r"(?:RL|[A-Z])[1-4]?[0-9]"
"""Numbers end at 49, so a percentile is not taken for a rule."""
DEFINITION = re.compile(rf"^ *- (?:\*\*)?({NUMBER})\b(?:\*\*)? [A-Z`*]", re.MULTILINE)
CITATION = re.compile(rf"(?<![A-Z]-)\b{NUMBER}\b")
COMMENT_OR_STRING = re.compile(r'#.*|"""(?s:.*?)"""|"[^"\n]*"')
TEXTS = {
    path: path.read_text()
    for path in [*ROOT.glob("*.md"), *[path for name in FOLDERS for path in (ROOT / name).rglob("*")]]
    if path.suffix in (".md", ".py", ".go", ".ts", ".js", ".mjs")
    and not {"node_modules", "dist", "uplot"} & {*path.parts}
}
DEFINED = Counter(DEFINITION.findall(TEXTS[PAGE]))


def test_each_number_is_defined_once_and_only_in_the_list() -> None:
    assert [number for number, count in DEFINED.items() if count > 1] == []
    others = [path for path in TEXTS if path.suffix == ".md" and path != PAGE]
    assert [(path, number) for path in others for number in DEFINITION.findall(TEXTS[path])] == []


def test_each_number_that_is_cited_is_defined() -> None:
    cited = [
        (path, number)
        for path, text in TEXTS.items()
        for number in CITATION.findall(" ".join(COMMENT_OR_STRING.findall(text)) if path.suffix == ".py" else text)
    ]
    assert len(cited) > 500
    assert [(path, number) for path, number in cited if number not in DEFINED] == []
