"""Regenerate the reference pages and build the site."""

import argparse
import sys

from tests.docs import reference, site


def main() -> int:
    parser = argparse.ArgumentParser(prog="make docs", description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a generated page is stale, instead of writing it")
    is_check = parser.parse_args().check
    for page, text in reference.stale_pages().items():
        if is_check:
            print(f"{page.relative_to(site.ROOT)} differs from the code: run make docs", file=sys.stderr)
            return 1
        page.write_text(text)
    if problem := site.build():
        print(problem, file=sys.stderr)
        return 1
    if not is_check:
        folder = site.BUILD.relative_to(site.ROOT) / "site"
        print(f"To read the site, run python3 -m http.server --bind 127.0.0.1 --directory {folder}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
