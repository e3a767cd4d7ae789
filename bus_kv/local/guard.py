"""A watchdog process that kills the processes of a cluster when their parent exits.

The parent writes `+PID` and `-PID` lines to the guard's stdin. When the parent exits, even by SIGKILL, stdin closes
and the guard kills the remaining pids. It then removes the folder given as its argument, if any. The guard imports
only the standard library, so it starts quickly.
"""

import contextlib
import os
import shutil
import signal
import sys
import time

_REMOVALS_MAX = 100
_PAUSE_S = 0.05


def main() -> None:
    pids: dict[int, None] = {}
    for line in sys.stdin:
        sign, pid = line[0], int(line[1:])
        if sign == "+":
            pids[pid] = None
        else:
            pids.pop(pid, None)
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for folder in sys.argv[1:]:
        for _ in range(_REMOVALS_MAX):  # a dying process may still write to the folder
            shutil.rmtree(folder, ignore_errors=True)
            if not os.path.exists(folder):
                break
            time.sleep(_PAUSE_S)


if __name__ == "__main__":
    main()
