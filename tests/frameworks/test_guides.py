"""The examples of the guides run as they are shown, and print what they promise."""

import re
import shlex
import tomllib

import pytest

from tests.support.command import REPOSITORY
from tests.support.frameworks import python_process, url_of

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest.mark.parametrize("name", ["django", "rate-limits", "langgraph", "fastmcp"])
async def test_a_guide_that_the_readme_links_to_works(cluster, tmp_path, name):
    page = f"docs/how-to/{name}.md"
    assert f"]({page})" in (REPOSITORY / "README.md").read_text()
    text = (REPOSITORY / page).read_text()
    (extra,) = re.findall(r"pip install \S+\[(.+)\]\"", text)
    assert extra in tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for command in re.findall(r"^bus-kv (.*)", text, re.MULTILINE):
        ran = await cluster.command(*shlex.split(command))
        assert ran.code == 0, ran.err

    text = text.replace("://127.0.0.1:4222", url_of(cluster).removeprefix("nats"))
    examples, arguments = re.findall(r"```python\n(.*?)```", text, re.DOTALL), ["-c"]
    if name == "django":
        (tmp_path / "site_settings.py").write_text(examples.pop(0))
        arguments = ["-m", "django", "shell", "--settings=site_settings", "--verbosity=0", "-c"]
    for example in examples:
        async with python_process(*arguments, example, env={}, cwd=tmp_path) as process:
            assert (await process.communicate())[0].decode() == "".join(re.findall(r"print\(.*  # (.*\n)", example))
            assert process.returncode == 0
