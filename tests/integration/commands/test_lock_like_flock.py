"""A command behaves under `bus-kv lock` as it does under `flock`. Each case runs under both, as $LOCK."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
import pytest_asyncio

from tests.support.cluster import Cluster, cluster_on
from tests.support.command import DEADLINE_S, environment
from tests.support.replicas import NO_DETECTION

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.skipif(not all(map(shutil.which, ["flock", "setsid", "bash"])), reason="needs util-linux and bash"),
]

# Name -> the caller's script, and its output. $TRY does not wait for the lock. `gate` and `ready` are named pipes.
SCRIPTS = {
    "orphan": (
        """$LOCK sh -c 'p=$(setsid sleep 600 >/dev/null & echo $!); kill $p
        while kill -0 $p 2>/dev/null; do sleep 0.05; done; echo gone'""",
        "gone",
    ),
    "background": (
        """echo $($LOCK sh -c 'cat gate >/dev/null 2>&1 7>&- & exit 3' 2>&1 7>&1; echo $?)
        $TRY true 2>/dev/null || echo busy; echo >gate; $LOCK echo free""",
        "3 busy free",
    ),
    "daemon": (
        """$LOCK $PYTHON -c 'import subprocess; subprocess.Popen(["cat", "gate"], start_new_session=True)'
        $TRY echo free; echo alive >gate""",
        "free alive",
    ),
    "status": ("for s in 'exit 255' 'kill -INT $$' 'kill -9 $$'; do $LOCK sh -c \"$s\"; echo $?; done", "255 130 137"),
    "descriptors": ("$LOCK sh -c 'cat $0 >&7' <(echo passed) 7>&1", "passed"),
    "closed input": ("$LOCK echo ran <&-; echo $?", "ran 0"),
    "rest of input": ("printf 'a\nb\n' | { $LOCK sh -c 'read x; echo got $x'; cat; }", "got a b"),
    "broken pipe": ("$LOCK yes | head -1; echo ${PIPESTATUS[0]}", "y 141"),
    "ignored and blocked signals": (
        """with() { env --ignore-signal=HUP,INT,TERM --block-signal=USR1,ALRM "$@"; }
        diff <(with grep ^Sig[BI] /proc/self/status) <(with $LOCK grep ^Sig[BI] /proc/self/status)""",
        "",
    ),
    "ignored SIGCHLD": ("env --ignore-signal=CHLD $LOCK sh -c 'exit 3'; echo $?", "3"),
    "environment": (
        "export X=$'\\xff'; diff <(env env | sort) <(env $LOCK env | grep -av ^BUS_KV_LOCK_TOKEN | sort)",
        "",
    ),
    "limits": ("umask 027; ulimit -Sn 200; $LOCK sh -c 'umask; ulimit -n; ls gate'", "0027 200 gate"),
    "arguments": ("$LOCK printf '[%s]' '' --json -- $'\\xff' | tr '\\377' x", "[][--json][--][x]"),
    "no shebang": ("echo 'echo ran $1' >job; chmod +x job; $LOCK ./job a", "ran a"),
    "process group": ("diff <(cut -d' ' -f5,6 /proc/self/stat) <($LOCK cut -d' ' -f5,6 /proc/self/stat)", ""),
    "one signal for the group": (
        """setsid $LOCK sh -c 'trap "sleep 0.5 && echo cleaned; exit" TERM; echo >ready
        while :; do sleep 0.05; done' 2>/dev/null & read <ready; kill -- -$!""",
        "cleaned",
    ),
}
ASKS = "sh -c 'echo $$ >pid; echo ready$?; read x </dev/tty; echo got $x'"
PAUSES = '$PYTHON -c "import signal as s; s.signal(2, s.SIG_DFL); print(1e3); s.pause()"'
# Name -> pairs of what is typed into an interactive shell, and what appears then.
DIALOGS = {
    "tty": [(f"$LOCK {ASKS} </dev/null\n", "ready0"), ("it\n", "got it")],
    "pager": [(f"$LOCK sh -c 'echo; cat gate' | (read; {ASKS}; : >gate)\n", "ready0"), ("it\n", "got it")],
    "Ctrl-C": [(f"bash -c '$LOCK {PAUSES}; exit 5'\n", "1000.0"), ("\x03", "prompt>"), ("echo is $?\n", "is 130")],
    "Ctrl-Z": [
        # Until the command has stopped, its `read` could take a character that is typed for the shell.
        (f"$LOCK {ASKS}; until grep -q stopped /proc/$(<pid)/status; do sleep 0.05; done\n", "ready0"),
        ("\x1a", "prompt>"),
        ("$TRY true || echo busy$((1)); fg\n", "busy1"),
        ("it\n", "got it"),
    ],
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path_factory.mktemp("flock"), **NO_DETECTION) as cluster:
        yield cluster


@pytest.fixture(params=[pytest.param("flock", marks=pytest.mark.slow), "bus-kv"])
def env(request: pytest.FixtureRequest, cluster: Cluster, key: str, tmp_path: Path) -> dict[str, str]:
    """An environment without a locale, like that of cron."""
    for name in ("gate", "ready"):
        os.mkfifo(tmp_path / name)
    ours = f"{sys.executable} -m bus_kv lock {key} --ttl 10m --nats {cluster.url} --root {cluster.root}"
    lock, attempt = ("flock f", "flock -n f") if request.param == "flock" else (f"{ours} --", f"{ours} --no-wait --")
    paths = {name: environment()[name] for name in ("PATH", "PYTHONPATH")}
    return {**paths, "LOCK": lock, "TRY": attempt, "PYTHON": sys.executable, "PS1": "prompt>", "HOME": str(tmp_path)}


@pytest.mark.parametrize("case", [pytest.param(c, marks=() if c == "orphan" else pytest.mark.slow) for c in SCRIPTS])
async def test_in_a_script(case: str, env: dict[str, str], tmp_path: Path) -> None:
    script, expected = SCRIPTS[case]
    shell = await asyncio.create_subprocess_exec(
        *("setsid", "env", "--default-signal", "bash", "-c", f"exec 2>&1 </dev/null; {script}"),
        env=env,
        cwd=tmp_path,
        stdout=subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(DEADLINE_S):
            output, _ = await shell.communicate()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    assert output.decode().split() == expected.split()


@pytest.mark.slow
@pytest.mark.parametrize("case", DIALOGS)
async def test_in_a_terminal(case: str, env: dict[str, str], tmp_path: Path) -> None:
    ours, theirs = os.openpty()
    shell = await asyncio.create_subprocess_exec(
        *("setsid", "--ctty", "env", "--default-signal", "bash", "--norc", "--noediting", "-i"),
        env=env,
        cwd=tmp_path,
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
    )
    os.close(theirs)
    screen = asyncio.StreamReader()
    terminal, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(screen), os.fdopen(ours, "rb", 0)
    )
    try:
        async with asyncio.timeout(DEADLINE_S):
            for typed, awaited in [("", "prompt>"), *DIALOGS[case]]:
                os.write(ours, typed.encode())
                await screen.readuntil(awaited.encode())
    finally:
        terminal.close()
        shell.kill()
        await shell.wait()
