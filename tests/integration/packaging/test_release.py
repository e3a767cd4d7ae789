"""`make release` and `make dist` in a copy of the repository, and what they build, once it is installed."""

import json
import re
import shutil
import subprocess
import sys
import tarfile
import venv
import zipfile
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

import bus_kv
from tests.support.cluster import cluster_on
from tests.support.command import DEADLINE_S, REPOSITORY

pytestmark = pytest.mark.slow

SERVERS = ("nodes", "coordinator", "observability")
VERSION, NEXT = "90.2.0", "90.3.0.dev0"
WHEEL, SDIST = f"dist/bus_kv-{VERSION}-py3-none-any.whl", f"dist/bus_kv-{VERSION}.tar.gz"
CHANGELOG = "# Changelog\n\n## [Unreleased]\n### Added\n- News.\n\n## [90.1.0] - 2020-01-01\n- Old.\n"
CHART = "deploy/sample/Chart.yaml"
ENV = {
    "PATH": str(Path(shutil.which("git") or "").parent),
    "GIT_CONFIG_NOSYSTEM": "1",
    "GIT_AUTHOR_NAME": "A",
    "GIT_AUTHOR_EMAIL": "a@example.com",
    "GIT_COMMITTER_NAME": "A",
    "GIT_COMMITTER_EMAIL": "a@example.com",
}


def run(
    folder: Path, *argv: str | Path, umask: int = -1, env: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    env = ENV | (env or {})
    return subprocess.run(argv, cwd=folder, env=env, umask=umask, capture_output=True, text=True, timeout=DEADLINE_S)


def git(folder: Path, *arguments: str | Path) -> str:
    done = run(folder, "git", *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def make(folder: Path, *arguments: str, umask: int = -1) -> subprocess.CompletedProcess[str]:
    return run(folder, sys.executable, ".ci/release.py", *arguments, umask=umask)


@pytest.fixture(scope="module")
def unreleased(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A repository whose only commit holds the files of this working tree."""
    folder = tmp_path_factory.mktemp("unreleased")
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=REPOSITORY, text=True).splitlines():
        if (REPOSITORY / name).is_file():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPOSITORY / name, folder / name)
    (folder / "CHANGELOG.md").write_text(CHANGELOG)
    (folder / CHART).parent.mkdir(parents=True)
    old = bus_kv.__version__
    (folder / CHART).write_text(f'version: {old}\nappVersion: "{old}"\nother: 1{old}\n')
    git(folder, "init", "--initial-branch=main")
    git(folder, "add", "--all")
    git(folder, "commit", "--message=Work")
    return folder


@pytest.fixture(scope="module")
def released(unreleased: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("released")
    git(folder, "clone", unreleased, ".")
    done = make(folder, "release", VERSION)
    assert done.returncode == 0, done.stderr
    assert re.search(rf"^[0-9a-f]{{64}}  {WHEEL}$", done.stdout, re.MULTILINE)
    return folder


def test_a_release_is_a_tagged_commit_and_a_development_version(released: Path):
    assert git(released, "log", "--format=%s") == f"Begin {NEXT}\nRelease {VERSION}\nWork\n"
    assert git(released, "describe", "HEAD~") == f"v{VERSION}\n"  # only annotated tags describe
    assert git(released, "status", "--porcelain") == ""
    for commit, version, semantic in (("HEAD~", VERSION, VERSION), ("HEAD", NEXT, "90.3.0-dev0")):
        assert f'__version__ = "{version}"' in git(released, "show", f"{commit}:bus_kv/__init__.py")
        chart = f'version: {semantic}\nappVersion: "{version}"\nother: 1{bus_kv.__version__}\n'
        assert git(released, "show", f"{commit}:{CHART}") == chart
        package, lock = (
            json.loads(git(released, "show", f"{commit}:clients/js/{name}.json"))
            for name in ("package", "package-lock")
        )
        assert package["version"] == lock["version"] == lock["packages"][""]["version"] == semantic
    dated = rf"## \[Unreleased\]\n\n## \[{VERSION}\] - \d{{4}}-\d\d-\d\d\n### Added\n- News"
    assert re.search(dated, (released / "CHANGELOG.md").read_text())
    assert "describe the changes" in make(released, "release", "90.2.1").stderr


def test_the_workflow_that_publishes_a_tag_passes_its_linter():
    if shutil.which("actionlint") is None:
        pytest.skip("actionlint is not installed")
    workflow = REPOSITORY / ".github" / "workflows" / "release.yml"
    linted = subprocess.run(["actionlint", workflow], capture_output=True, text=True, timeout=DEADLINE_S)
    assert linted.returncode == 0, linted.stdout + linted.stderr


def test_another_clone_builds_the_same_bytes(released: Path, tmp_path: Path):
    git(tmp_path, "clone", f"--branch=v{VERSION}", released, ".")
    assert make(tmp_path, "dist", umask=0o077).returncode == 0
    for name in (WHEEL, SDIST):
        assert (tmp_path / name).read_bytes() == (released / name).read_bytes()


def test_a_refused_or_failed_release_changes_nothing(unreleased: Path, tmp_path: Path):
    def state() -> list[str]:
        questions = ("show-ref", "status --porcelain --ignored", "worktree list")
        return [git(tmp_path, *question.split()) for question in questions]

    def assert_refused(version: str, reason: str) -> None:
        before = state()
        done = make(tmp_path, "release", version)
        assert (done.returncode, state()) == (1, before)
        assert reason in done.stderr
        assert "Traceback" not in done.stderr

    git(tmp_path, "clone", unreleased, ".")
    assert_refused("", "VERSION=")
    assert_refused("90.1.0", "higher than 90.1.0")
    assert_refused("9.9.9", "higher than 90.1.0")
    (tmp_path / "forgotten").touch()
    assert_refused(VERSION, "forgotten")
    (tmp_path / "forgotten").unlink()
    # The last step fails, after the commits, the build and the tag.
    (tmp_path / ".git" / "index.lock").touch()
    assert_refused(VERSION, "git merge --ff-only")


def test_the_wheel_has_every_file_under_one_name_and_the_sdist_is_the_commit(released: Path):
    tracked = {*git(released, "ls-files").splitlines()}
    servers = {name for name in tracked if name.startswith(tuple(f"{package}/" for package in SERVERS))}
    with zipfile.ZipFile(released / WHEEL) as wheel:
        assert {name for name in wheel.namelist() if ".dist-info/" not in name} == {
            *(name for name in tracked if name.startswith("bus_kv/")),
            *(f"bus_kv/{name}" for name in tracked if name.startswith(("deploy/systemd/", "deploy/regions/"))),
            *(f"bus_kv/_servers/{name}" for name in servers),
        }
    with tarfile.open(released / SDIST) as sdist:
        assert {name.partition("/")[2] for name in sdist.getnames()} == {*tracked, "PKG-INFO"}


CLIENT = """
import sys, bus_kv
from importlib.util import find_spec

print([name for name in ("duckdb", "pyarrow", "typer", "uvicorn", "rich", "uvloop") if find_spec(name)])
with bus_kv.DistributedKVDB() as db:
    db.initialize(servers=sys.argv[1], root=sys.argv[2])
    db.run(lambda tx: tx.put("apple", "fruit"))
    print(bus_kv.__version__, db.get("apple").text, [entry.key for entry in db.scan()])
    print(next(iter(db.watch(values=True))).key, db.sql("SELECT count(*) FROM kv").rows[0][0])
try:
    bus_kv.DistributedKVDB().initialize("n1")
except bus_kv.BusKVError as error:
    print(error)
"""


async def test_the_client_works_without_the_packages_of_the_servers(released: Path, nats_url: str, tmp_path: Path):
    python, _ = install(released / WHEEL, tmp_path, extra="")
    async with cluster_on(nats_url, tmp_path / "cluster", nodes=1, replication_factor=1) as cluster:
        done = run(tmp_path, python, "-c", CLIENT, cluster.url, cluster.root)
    *results, refusal = done.stdout.splitlines() or [""]
    assert results == ["[]", f"{VERSION} fruit [b'apple']", "b'apple' 1"], done.stderr
    remedy = f"run: {python} -m pip install 'bus_kv[node] @ {(released / WHEEL).as_uri()}'"
    assert remedy in refusal
    done = run(tmp_path, python.with_name("bus-kv"), "up")
    assert (done.returncode, done.stderr.count("\n")) == (1, 1)
    assert done.stderr.endswith(f"{remedy}\n")
    # The healthcheck starts fast because it imports none of these packages.
    done = run(tmp_path, python.with_name("bus-kv"), "healthcheck", "http://127.0.0.1:9/readyz")
    assert (done.returncode, "does not answer" in done.stdout) == (1, True)

    (tmp_path / "test_user.py").write_text("def test_without(): pass\ndef test_with(kv): pass\n")
    done = run(tmp_path, python, "-m", "pytest", "--basetemp=t", "test_user.py")
    assert "1 passed, 1 error" in done.stdout
    assert remedy in done.stdout


USER_TEST = """
import re, subprocess, sys, urllib.request
from pathlib import Path

def test_the_names_are_mine():
    import nodes, coordinator, observability
    assert {nodes.PLACE, coordinator.PLACE, observability.PLACE} == {"work"}
    for options, place in (("-P", "path"), ("-I", "site")):
        code = "import nodes as n, coordinator as c, observability as o; print(n.PLACE, c.PLACE, o.PLACE)"
        assert subprocess.check_output([sys.executable, options, "-c", code], text=True).split() == [place] * 3

def test_a_cluster_runs_sql_and_the_console(kv):
    kv.db.put("apple", "fruit")
    assert kv.db.sql("SELECT count(*) FROM kv").rows[0][0] == 1
    argv = [Path(sys.executable).with_name("bus-kv"), "console", "--nats", kv.url]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as console:
        try:
            (address,) = re.findall(r"http://[^/]+", console.stdout.readline())
            for page in ("/", "/app.js", "/uplot/uPlot.iife.min.js"):
                assert urllib.request.urlopen(address + page).read()
        finally:
            console.terminate()
"""


@pytest.mark.parametrize("file", [WHEEL, SDIST], ids=["wheel", "sdist"])
def test_a_cluster_runs_beside_packages_of_the_user_with_our_names(
    file: str, released: Path, nats_binary: Path, tmp_path: Path
):
    python, site = install(released / file, tmp_path, extra="node")
    for place, folder in {"work": tmp_path / "work", "path": tmp_path / "path", "site": site}.items():
        for name in SERVERS:
            (folder / name).mkdir(parents=True)
            (folder / name / "__init__.py").write_text(f"PLACE = {place!r}")
    (tmp_path / "work" / "test_user.py").write_text(USER_TEST)
    env = {"PYTHONPATH": str(tmp_path / "path"), "NATS_SERVER": str(nats_binary)}
    done = run(tmp_path / "work", python, "-m", "pytest", "--basetemp=t", env=env)
    assert "2 passed" in done.stdout, done.stdout + done.stderr
    for command in ("demo", "serve node", "serve coordinator", "top"):
        done = run(tmp_path / "work", python.with_name("bus-kv"), *command.split(), "--help", env=env)
        assert f"bus-kv {command}" in done.stdout, done.stderr


def install(file: Path, folder: Path, extra: str) -> tuple[Path, Path]:
    """Install the file and pytest into a new environment, without the network. Return its python and site-packages."""
    venv.create(folder / "env", symlinks=True)
    python = folder / "env" / "bin" / "python"
    (site,) = folder.glob("env/lib/*/site-packages")
    link_requirements(["pytest", "hatchling"], {""}, site)
    offline = ("--no-index", "--no-deps", "--no-build-isolation", "--no-cache-dir")
    done = run(folder, sys.executable, "-m", "pip", "--python", python, "install", "--no-compile", *offline, file)
    assert done.returncode == 0, done.stderr
    (installed,) = metadata.distributions(name="bus_kv", path=[str(site)])
    link_requirements(installed.requires or [], {extra}, site)
    return python, site


def link_requirements(requirements: list[str], extras: set[str], site: Path) -> None:
    """Link these packages and what they require from this environment into `site`, as pip would install them."""
    for needed in map(Requirement, requirements):
        if needed.marker is None or any(needed.marker.evaluate({"extra": e}) for e in extras):
            found = metadata.distribution(needed.name)
            # Several distributions share the folder opentelemetry. Other folders are linked whole.
            files = [f for f in found.files or [] if f.parts[0] not in ("..", "__pycache__")]
            for name in {str(f) if f.parts[0] == "opentelemetry" else f.parts[0] for f in files}:
                if not (site / name).is_symlink():
                    (site / name).parent.mkdir(parents=True, exist_ok=True)
                    (site / name).symlink_to(str(found.locate_file(name)))
            link_requirements(found.requires or [], {"", *needed.extras}, site)
