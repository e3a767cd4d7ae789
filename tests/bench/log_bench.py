"""Measure a bare commit of the node's log and print the result as JSON.

The experiment `floors` shows it as a baseline. Each entry holds puts of the given sizes, and each commit waits for the
previous one, as in a group under constant load.
"""

from __future__ import annotations

import argparse
import json
import queue
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from time import perf_counter_ns
from typing import Any

from bus_kv.core.disk import Append, EntryRow
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.entry import LogEntry
from bus_kv.protocol.logged import LoggedBatch, write_record
from bus_kv.tools.bench.measure import Result, Timing
from nodes.storage.damage import DiskError
from nodes.storage.log import NodeLog

COMMIT_DEADLINE_S = 30.0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.log_bench", description=__doc__)
    parser.add_argument("--directory", type=Path, default=Path(), help="directory for the log")
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--warmup", type=float, default=1.0)
    parser.add_argument("--key-bytes", type=int, default=24)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--entry-operations", type=int, nargs="+", default=[1, 256, 1000])
    arguments = parser.parse_args()
    timing = Timing(arguments.warmup, arguments.seconds)
    try:
        floors = [
            measure(arguments.directory, _body(count, arguments), count, timing) for count in arguments.entry_operations
        ]
    except (DiskError, OSError) as error:
        print(f"bus-kv: {error}", file=sys.stderr)
        return 1
    print(json.dumps(floors))
    return 0


def _body(count: int, arguments: argparse.Namespace) -> bytes:
    """Encode the entry for one message of `count` puts."""
    batch = Batch(
        kinds=bytes([b.PUT]) * count,
        keys=[b"k" * arguments.key_bytes] * count,
        values=[b"v" * arguments.value_bytes] * count,
        client="0123456789abcdef",
        numbers=range(1, count + 1),
    )
    outcomes = bytes([b.CREATED]) * count
    logged = LoggedBatch(batch, outcomes, b.digests(batch), 1, 1, 0)
    return LogEntry("s1", 1, 1, count, (1, 0), 0, [write_record(logged, batch.encode())]).encode()


def measure(directory: Path, body: bytes, count: int, timing: Timing) -> dict[str, Any]:
    """Commit this entry repeatedly and return `Result.to_json()`. Raises DiskError and OSError."""
    events: queue.SimpleQueue[Any] = queue.SimpleQueue()
    latencies_ns: list[int] = []
    with (
        tempfile.TemporaryDirectory(prefix=".log_bench-", dir=directory) as name,
        closing(NodeLog(Path(name), "bench")) as log,
    ):
        log.start(events.put, events.put)
        seq, ended_ns = 0, perf_counter_ns()
        begin_ns = ended_ns + int(timing.warmup_s * 1e9)
        end_ns = begin_ns + int(timing.seconds * 1e9)
        while ended_ns < end_ns or not latencies_ns:
            seq += 1
            log.append(Append(seq, [EntryRow("s1", seq, 1, body)], []))
            outcome = events.get(timeout=COMMIT_DEADLINE_S)
            if isinstance(outcome, DiskError):
                raise outcome
            started_ns, ended_ns = ended_ns, perf_counter_ns()
            if started_ns >= begin_ns:
                latencies_ns.append(ended_ns - started_ns)
    seconds = (ended_ns - begin_ns) / 1e9
    result = Result(1, count * len(latencies_ns), seconds, sorted(latencies_ns))
    return {"entry_operations": count, **result.to_json()}


if __name__ == "__main__":
    sys.exit(main())
