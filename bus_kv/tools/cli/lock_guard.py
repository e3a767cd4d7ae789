"""A watchdog process that ends the command of `bus-kv lock`, even if `bus-kv lock` is killed or stopped (L7).

Its arguments are a clock's id and a grace period in seconds. Its stdin has lines: `group N` names the command's process
group, and `until T` the time up to which the lock is surely held. When that time passes or stdin closes, the group gets
SIGTERM, and SIGKILL after the grace period. The guard imports only the standard library, so it starts quickly.
"""

import contextlib
import os
import select
import signal
import sys
import time

_PAUSE_S = 0.05
_SLEEP_S_MAX = 0.5
"""A sleep does not count the time for which the machine is suspended."""


def main(clock: int, grace_s: float) -> None:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):  # a service manager may signal all processes
        signal.signal(number, signal.SIG_IGN)
    known, rest = {b"group": 0.0, b"until": float("inf")}, b""
    while True:
        left_s = known[b"until"] - time.clock_gettime(clock)
        if select.select([0], [], [], min(max(left_s, 0), _SLEEP_S_MAX))[0]:
            if not (data := os.read(0, 1 << 16)):
                break
            *lines, rest = (rest + data).split(b"\n")
            known |= {name: float(value) for name, value in map(bytes.split, lines)}
        elif left_s <= 0 and known[b"group"]:
            break
    if not (group := int(known[b"group"])):
        return
    kill_s = min(known[b"until"], time.clock_gettime(clock)) + grace_s
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, signal.SIGTERM)
        while (left_s := kill_s - time.clock_gettime(clock)) > 0:
            time.sleep(min(left_s, _PAUSE_S))
            os.killpg(group, 0)  # once the group is gone, another one may get its number
        os.killpg(group, signal.SIGKILL)


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
