"""`make dist` and `make release`. Run it in the root of the repository, with the locked hatchling.

A release is two commits. "Release X.Y.Z" sets the version and dates the changelog, and gets the tag. The next commit
sets a development version. Both are made and built in a temporary worktree, and the branch moves last, so a failure
leaves the repository as it was. Nothing is pushed.

The built files depend only on the commit, on hatchling and on zlib: not on the path, the user, the umask or the time.
"""

import argparse
import contextlib
import hashlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path

VERSION_FILE = Path("bus_kv/__init__.py")
CHANGELOG = Path("CHANGELOG.md")
DIST = Path("dist")
UNRELEASED = "## [Unreleased]\n"
RELEASE = r"(?:0|[1-9][0-9]*)\.(?:0|[1-9][0-9]*)\.(?:0|[1-9][0-9]*)"


class Refused(Exception):
    """The command cannot go on. The message says why."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=["dist", "release"])
    parser.add_argument("version", nargs="?", default="")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with tempfile.TemporaryDirectory() as folder:
            if arguments.command == "dist":
                dist(Path(folder))
            else:
                release(arguments.version, Path(folder))
    except (Refused, OSError, KeyboardInterrupt) as error:
        print(f"make {arguments.command}: {str(error) or 'interrupted'}", file=sys.stderr)
        return 1
    return 0


def dist(folder: Path) -> None:
    if git("status", "--porcelain"):
        print("make dist: changes that are not committed are left out", file=sys.stderr)
    DIST.mkdir(exist_ok=True)
    print_checksums([Path(shutil.copy(file, DIST)) for file in build("HEAD", folder)])


def release(version: str, folder: Path) -> None:
    branch = git("branch", "--show-current")
    old = re.findall(r'^__version__ = "(.*)"$', VERSION_FILE.read_text(), re.MULTILINE)[0]
    check(version, old, branch)
    major, minor, _ = numbers(version)
    tag, following = f"v{version}", f"{major}.{minor + 1}.0.dev0"
    heading = f"## [{version}] - {datetime.now(UTC).date()}\n"
    changelog = CHANGELOG.read_text().replace(UNRELEASED, f"{UNRELEASED}\n{heading}", 1)

    tree = folder / "tree"
    with contextlib.ExitStack() as cleanup:
        git("worktree", "add", "--detach", str(tree))
        cleanup.callback(git, "worktree", "remove", "--force", str(tree))
        (tree / CHANGELOG).write_text(changelog)
        released = commit_version(tree, old, version, f"Release {version}")
        last = commit_version(tree, old, following, f"Begin {following}")
    built = build(released, folder)

    with contextlib.ExitStack() as undo:
        git("tag", "--annotate", "--message", f"bus_kv {version}", tag, released)
        undo.callback(git, "tag", "--delete", tag)
        DIST.mkdir(exist_ok=True)
        for file in built:
            undo.callback((DIST / file.name).unlink, missing_ok=True)
            shutil.copy(file, DIST)
        git("merge", "--ff-only", last)
        undo.pop_all()

    print(f"{tag} is tagged, and {branch} goes on as {following}.\n")
    print_checksums([DIST / file.name for file in built])
    print("\nNothing was pushed. Push the tag, and .github/workflows/release.yml publishes the release:")
    print(f"  git push --atomic origin {branch} {tag}")


def check(version: str, old: str, branch: str) -> None:
    if not re.fullmatch(RELEASE, version):
        raise Refused("name a version of three numbers, as in: make release VERSION=1.2.3")
    if not branch:
        raise Refused("no branch is checked out: git switch main")
    if changes := git("status", "--porcelain"):
        raise Refused(f"commit or remove these changes first:\n{changes}")
    changelog = CHANGELOG.read_text()
    # A development version only guesses the next release, so it does not count.
    earlier = [
        *re.findall(rf"^({RELEASE})$", old),
        *re.findall(rf"^v({RELEASE})$", git("tag", "--merged"), re.MULTILINE),
        *re.findall(rf"^## \[({RELEASE})\]", changelog, re.MULTILINE),
    ]
    newest = max(earlier, key=numbers, default="0.0.0")
    if numbers(version) <= numbers(newest):
        raise Refused(f"the version must be higher than {newest}")
    section = re.split(r"^## ", changelog.partition(UNRELEASED)[2], flags=re.MULTILINE)[0]
    if not re.search(r"^[^#\s]", section, re.MULTILINE):
        raise Refused(f"describe the changes in {CHANGELOG} under {UNRELEASED.strip()}")


def numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def commit_version(tree: Path, old: str, new: str, subject: str) -> str:
    """Write the files that name the version `old` into `tree` with `new`, and return their commit."""
    semantic = new.replace(".dev", "-dev")  # npm and Helm accept only this spelling
    either = re.escape(old).replace(r"\.dev", "[.-]dev")
    places = [str(VERSION_FILE), "deploy", "clients/js/package*.json"]
    for name in git("grep", "-I", "-l", "-z", "-E", either, "--", *places).split("\0")[:-1]:
        text = Path(name).read_text()
        if name.startswith("clients/"):
            # Only the package's own entries begin with a name. A dependency may have the same version.
            text = re.sub(rf'("name": ".*",\s*"version": "){either}"', rf'\g<1>{semantic}"', text)
        else:
            text = re.sub(rf"(?<![\d.]){either}(?!\.?\d)", new, text)
        if name.endswith("Chart.yaml"):
            text = re.sub(r"(?m)^version: .*", f"version: {semantic}", text)
        (tree / name).write_text(text)
    git("-C", str(tree), "commit", "--all", "--message", subject)
    return git("-C", str(tree), "rev-parse", "HEAD")


def build(commit: str, folder: Path) -> list[Path]:
    """Build the wheel and the sdist of a commit in `folder`."""
    source, built = folder / "source", folder / "built"
    git("clone", "--quiet", "--shared", "--no-checkout", "--config=core.autocrlf=false", ".", str(source))
    git("-C", str(source), "checkout", "--quiet", git("rev-parse", commit))
    env = {"SOURCE_DATE_EPOCH": git("log", "-1", "--no-show-signature", "--format=%ct", commit)}
    run(sys.executable, "-I", "-m", "hatchling", "build", "--directory", str(built), cwd=source, env=env)
    return sorted(built.iterdir())


def print_checksums(files: list[Path]) -> None:
    for file in files:
        print(f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file}")


def git(*arguments: str) -> str:
    return run("git", *arguments).decode().rstrip("\n")


def run(*argv: str, cwd: Path | None = None, env: dict[str, str] | None = None) -> bytes:
    done = subprocess.run(argv, cwd=cwd, env=env, umask=0o022, capture_output=True)
    if done.returncode != 0:
        reason = (done.stderr or done.stdout).decode(errors="replace").strip()
        raise Refused(f"{' '.join(argv)} failed:\n{reason[-2000:]}")
    return done.stdout


if __name__ == "__main__":
    sys.exit(main())
