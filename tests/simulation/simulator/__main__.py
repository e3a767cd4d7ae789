"""`make sim`: run many seeds, or replay one and print its trace.

A line of the trace has the seconds since the start, the process and the event. `->` is a sent message. `starts`,
`crashes`, `pauses` and `is cut` are faults. `= done (epoch, seq)` is the outcome of a call.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from itertools import repeat

from tests.simulation.simulator.run import Result, run
from tests.simulation.simulator.world import Violation


def attempt(seed: int, modes: dict[str, bool]) -> Result | str:
    try:
        return run(seed, **modes)
    except Violation as violation:
        return str(violation)


def main() -> int:
    parser = argparse.ArgumentParser(prog="make sim", description=__doc__)
    parser.add_argument("--seeds", type=int, default=2000, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=1, help="the first of them")
    parser.add_argument("--seed", type=int, help="run one seed and print its trace")
    parser.add_argument("--disaster", action="store_true", help="lose most nodes, and recover")
    parser.add_argument("--watch", action="store_true", help="add clients that watch keys")
    parser.add_argument("--cuts", action="store_true", help="take the cuts of backups")
    parser.add_argument("--locks", action="store_true", help="add clients that use locks and sessions")
    parser.add_argument("--refresh", action="store_true", help="add a client that refreshes TTLs")
    parser.add_argument("--regions", action="store_true", help="spread the cluster over three distant regions")
    parser.add_argument("--amnesia", action="store_true", help="stall disks, and let logs forget their ends")
    parser.add_argument("--scrub", action="store_true", help="scrub all the time; any finding is a false alarm")
    parser.add_argument("--damage", action="store_true", help="scrub, and damage the files of nodes")
    arguments = parser.parse_args()
    modes = {"has_disaster": arguments.disaster, "has_watchers": arguments.watch, "has_cuts": arguments.cuts}
    modes |= {"has_locks": arguments.locks, "has_refreshes": arguments.refresh, "has_regions": arguments.regions}
    modes |= {"has_amnesia": arguments.amnesia, "has_scrubs": arguments.scrub, "has_damage": arguments.damage}
    if arguments.seed is not None:
        print(run(arguments.seed, True, **modes))
        return 0
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    return run_many(seeds, **modes)


def run_many(seeds: range, **modes: bool) -> int:
    started = time.monotonic()
    failures: list[str] = []
    done: list[Result] = []
    with ProcessPoolExecutor(os.cpu_count()) as pool:
        for result in pool.map(attempt, seeds, repeat(modes), chunksize=8):
            if isinstance(result, str):
                failures.append(result)
                print(f"FAILED {result}", flush=True)
            else:
                done.append(result)
    print(
        f"{len(seeds)} seeds, {sum(r.events for r in done)} events, "
        f"{sum(r.acknowledged for r in done)} acknowledged writes, "
        f"{sum(r.epochs for r in done)} epochs, {sum(r.deletions for r in done)} deletions, "
        f"{sum(r.handoffs for r in done)} handoffs, "
        f"{sum(r.merges for r in done)} merges, "
        f"{sum(r.shared for r in done)} times several groups "
        f"in one message or fsync, {sum(r.forgot for r in done)} stores that forgot, "
        f"{sum(r.amnesias for r in done)} logs that forgot, "
        f"{sum(r.recovered for r in done)} forced recoveries, "
        f"{sum(r.told for r in done)} watched changes, {sum(r.cuts for r in done)} cuts, "
        f"{sum(r.guarded for r in done)} commits under a lock, "
        f"{sum(r.comparisons for r in done)} comparisons, {sum(r.resets for r in done)} repairs, "
        f"{time.monotonic() - started:.1f} s: {len(failures)} failed"
    )
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
