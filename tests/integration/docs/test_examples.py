"""The examples in the README and in docs/ run, and print what the pages show. `…` stands for any text."""

import ast
import asyncio
import json
import re
import shlex
import shutil
import sys
import textwrap
from contextlib import AsyncExitStack
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

import pytest

import bus_kv
from bus_kv.local.nats_server import free_ports
from tests.clients import programs
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import DEADLINE_S, REPOSITORY, environment, run_module, start_module

URL = "nats://127.0.0.1:4222"
VARYING = ("node", "time", "written_at", "request_id", "state", "from")


def blocks(page: str, language: str) -> list[str]:
    found = re.findall(rf"```{language}\n(.*?)```", (REPOSITORY / page).read_text(), re.DOTALL)
    assert found
    return found


def shown(example: str) -> str:
    """Return the output that the comments after the example's prints promise."""
    return "".join(re.findall(r"(?:print|Println|console\.log)\(.*(?: #|//) (.*\n)", example))


async def run(*command: str, folder: Path) -> str:
    """Run a program in the folder, which also gets its temporary files. Return its stdout and stderr."""
    env = environment({"TMPDIR": str(folder)})
    process = await asyncio.create_subprocess_exec(
        *command, cwd=folder, env=env, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    output = (await asyncio.wait_for(process.communicate(), DEADLINE_S))[0].decode()
    assert process.returncode == 0, output
    return output


def without_varying(reply: Any) -> Any:
    """Return a reply without the fields that differ between runs."""
    if isinstance(reply, dict):
        varying = (*VARYING, "cursor") if "changes" in reply else VARYING  # it is abbreviated
        return {k: without_varying(v) for k, v in reply.items() if k not in varying}
    return [without_varying(item) for item in reply] if isinstance(reply, list) else reply


async def check_requests(cluster: Cluster, page: str) -> None:
    text = "".join(blocks(page, "console"))
    requests = re.findall(r"^\$ nats req bkv\.([\w.]+) '(.*)' --raw\n(\{.*\})$", text, re.MULTILINE)
    assert len(requests) == text.count("$ nats req") > 0
    for verb, body, expected in requests:
        reply = await cluster.bus.ask_raw(verb, body.encode())
        assert without_varying(reply.fields) == without_varying(json.loads(expected))


@pytest.mark.parametrize(
    "page", ["docs/reference/requests.md", "docs/how-to/any-nats-client.md", "docs/how-to/json-values.md"]
)
async def test_requests(page: str, nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path) as cluster:
        await check_requests(cluster, page)


async def test_the_readme_and_the_guides_for_python(
    nats_url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with cluster_on(nats_url, tmp_path / "cluster") as cluster:
        await check_requests(cluster, "README.md")
        # The folder that `git clone` makes must not be taken for the package.
        (tmp_path / "bus_kv").mkdir()
        (example,) = blocks("README.md", "python")
        assert URL in example
        example = example.replace(URL, f'{cluster.url}", root="{cluster.root}')
        assert await run(sys.executable, "-c", example, folder=tmp_path) == shown(example)

        async with cluster.client() as db:
            for name in ("python", "transactions", "watch", "locks", "elections", "sessions", "purge"):
                page = f"docs/how-to/{name}.md"
                example = "".join(blocks(page, "python"))
                code = compile(example, page, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
                await eval(code, {"bus_kv": bus_kv, "db": db})
                assert capsys.readouterr().out == shown(example)


@pytest.mark.slow
async def test_the_home_page(one_node: Cluster, tmp_path: Path) -> None:
    (example,) = blocks("docs/index.md", "python")
    assert URL in example
    example = example.replace(URL, f'{one_node.url}", root="{one_node.root}')
    assert await run(sys.executable, "-c", example, folder=tmp_path) == shown(example)


@pytest.mark.slow
async def test_the_guides_for_sql_and_names(cluster: Cluster, tmp_path: Path) -> None:
    url = f'"{cluster.url}", root="{cluster.root}"'
    body = "".join(blocks("docs/how-to/sql.md", "python") + blocks("docs/how-to/client-names.md", "python"))
    body = textwrap.indent(body.replace(f'"{URL}"', url), "  ")
    program = (
        f"import asyncio, bus_kv\nasync def f():\n async with bus_kv.connect({url}) as db:\n{body}asyncio.run(f())"
    )
    assert fnmatch(
        await run(sys.executable, "-c", program, folder=tmp_path), shown(body).replace("[", "[[]").replace("…", "*")
    )
    await check_requests(cluster, "docs/how-to/client-names.md")


async def test_the_guides_for_handles(one_node: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    async with one_node.client() as db:
        for page in ("typed-values", "mirror", "secondary-index"):
            example = "".join(blocks(f"docs/how-to/{page}.md", "python"))
            code = compile(example, page, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            await eval(code, {"__name__": __name__, "bus_kv": bus_kv, "db": db})
            assert capsys.readouterr().out == shown(example)


async def test_limits(one_node: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    page = "docs/how-to/limits.md"
    example = "".join(blocks(page, "python"))
    async with one_node.client() as db:
        await eval(compile(example, page, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {"db": db})
    assert capsys.readouterr().out == shown(example)
    for command in "".join(blocks(page, "sh")).splitlines():
        ran = await one_node.command(*shlex.split(command)[1:])
        assert ran.code == 0, ran.err
    assert re.search(r"audit .* 31,?536,?000", ran.text)


@pytest.mark.slow
async def test_the_cron_job_of_the_guide_for_locks(one_node: Cluster) -> None:
    env = {"BUS_KV_NATS": one_node.url, "BUS_KV_ROOT": one_node.root}
    (example,) = blocks("docs/how-to/locks.md", "console")
    for command, expected in re.findall(r"^\$ bus-kv (.*)\n(.*\n)", example, re.MULTILINE):
        ran = await run_module(
            "bus_kv", *shlex.split(command.replace("bus-kv", f"{sys.executable} -m bus_kv")), env=env
        )
        assert re.sub(r"token \d+", "token …", ran.text + ran.err) == expected


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pkill"), reason="the tutorial needs pkill: apt-get install procps")
@pytest.mark.usefixtures("nats_binary")
async def test_the_tutorial(tmp_path: Path) -> None:
    """`make up` and the shell's own features are replaced; all other commands run as they are shown."""
    steps = re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", "".join(blocks("docs/tutorial.md", "console")), re.MULTILINE)
    assert len(steps) > 10
    port = str(free_ports(1)[0])
    env = {"BUS_KV_NATS": f"nats://127.0.0.1:{port}", "COLUMNS": "300"}

    async def stop(process: asyncio.subprocess.Process) -> None:
        process.terminate()
        await process.communicate()

    async with AsyncExitStack() as stack, asyncio.timeout(DEADLINE_S):
        for command, expected in steps:
            words, output = shlex.split(command.partition(" 2> ")[0]), ""
            if command == "make up":
                up = await start_module("bus_kv", "up", "--port", port, cwd=tmp_path)
                stack.push_async_callback(stop, up)
                assert up.stdout is not None
                output = (await up.stdout.readuntil(b"healthy")).decode().replace(port, "4222")
            elif words[0] == "pkill":  # the whole path spares the clusters of other tests
                await run(*words[:-1], str(tmp_path / words[-1]), folder=tmp_path)
            elif command.endswith("&"):
                stack.push_async_callback(stop, await start_module("bus_kv", *words[1:], env=env, cwd=tmp_path))
            elif words[0] != "export":
                assert words[0] == "bus-kv"
                ran = await run_module("bus_kv", *words[1:], env=env, cwd=tmp_path)
                assert ran.code == 0, ran.err
                output = ran.text
            pattern = ".*".join(map(re.escape, " ".join(expected.split()).split("…")))
            assert re.fullmatch(pattern, " ".join(output.split())), f"$ {command}\n{output}"


def test_the_job_queue_is_the_worker_that_test_client_faults_runs() -> None:
    (example,) = blocks("docs/how-to/job-queue.md", "python")
    assert example in (REPOSITORY / "clients" / "worker.py").read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_the_example_that_blocks_leaves_nothing_behind(tmp_path: Path) -> None:
    (example,) = blocks("docs/how-to/blocking.md", "python")
    assert await run(sys.executable, "-c", example, folder=tmp_path) == shown(example)

    async def is_clean() -> bool:
        return not [*tmp_path.iterdir()]

    await until(is_clean)


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_the_example_of_the_pytest_fixture(tmp_path: Path) -> None:
    (tmp_path / "test_apple.py").write_text("".join(blocks("docs/how-to/test.md", "python")))
    assert "1 passed" in await run(sys.executable, "-m", "pytest", folder=tmp_path)


GO_PROGRAM = """package main
import ("context"; "fmt"; "time"; "buskv"; "github.com/nats-io/nats.go")
func main() {
ctx := context.Background()
%s}
"""


@pytest.mark.slow
async def test_the_guide_for_go(cluster: Cluster, tmp_path: Path) -> None:
    programs.command("go", "worker")  # skips without Go
    example = "".join(blocks("docs/how-to/go.md", "go")).replace("Config{", f'Config{{Root: "{cluster.root}", ')
    # Check `err` after each statement that sets it.
    checked = re.sub(
        r"^(\S.*err :?= .*(?<!unchanged)(?<!commas)|\t(?:buskv\.Op|nats\.).*)$",
        r"\1\nif err != nil { panic(err) }",
        example,
        flags=re.M,
    )
    (tmp_path / "main.go").write_text(GO_PROGRAM % checked.replace(URL, cluster.url))
    command = ("go", "-C", str(REPOSITORY / "clients/go"), "run", str(tmp_path / "main.go"))
    assert await run(*command, folder=tmp_path) == shown(example)


@pytest.mark.slow
async def test_the_guide_for_node(cluster: Cluster) -> None:
    programs.command("node", "worker")  # skips without Node.js
    example = "".join(blocks("docs/how-to/nodejs.md", "js")).replace(URL, cluster.url)
    example = example.replace('open("default", {', f'open("default", {{ root: "{cluster.root}",')
    command = ("node", "--input-type=module", "--eval", example)
    assert await run(*command, folder=REPOSITORY / "clients/js") == shown(example)
