"""Runs the tests against a sample of mutants, and lists the mutants that survive."""

import argparse
import sys
import tempfile
import tomllib
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest
from hypothesis import Phase, settings

from tests.mutation.mutants import sample
from tests.mutation.runner import find_killer, judges_behaviour, measure

TESTS = ["tests/unit/nodes", "tests/unit/coordinator", "tests/simulation"]
HARMLESS = Path("tests/mutation/harmless.toml")


@dataclass
class MutationRun:
    """A plugin that replaces pytest's loop over the tests."""

    options: argparse.Namespace

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("some tests could not be collected")
        options, harmless = self.options, tomllib.loads(HARMLESS.read_text())
        mutants, total = sample(options.count, options.seed, options.only)
        tests = [*filter(judges_behaviour, session.items)]
        print(f"{len(mutants)} of {total} mutants; running {len(tests)} tests to see what they cover", flush=True)
        baselines = measure(tests)
        if failed := [test.nodeid for test in tests if test.nodeid not in baselines]:
            pytest.exit(f"{len(failed)} tests fail without a mutant, such as {failed[0]}")
        tests.sort(key=lambda test: baselines[test.nodeid].cpu_s)

        counts = Counter(killed=0, harmless=0, survived=0)
        for mutant in mutants:
            covering = [test for test in tests if baselines[test.nodeid].lines[mutant.file].intersection(mutant.lines)]
            if detail := harmless.get(mutant.place, {}).get(mutant.change):
                verdict = "harmless"
            elif detail := find_killer(mutant, covering, baselines):
                verdict = "killed"
            else:
                verdict, detail = "survived", f"{len(covering)} tests run line {mutant.lines[0]}\n{mutant.diff}"
            counts[verdict] += 1
            if verdict == "survived" or options.verbose:
                print(f"\n{counts.total()}. {verdict}: {mutant.place}\n{mutant.change}\n{detail}", flush=True)
        print("\n" + ", ".join(f"{count} {verdict}" for verdict, count in counts.items()))
        return True


def main() -> int:
    parser = argparse.ArgumentParser(prog="make mutate", description=__doc__)
    parser.add_argument("tests", nargs="*", default=TESTS, help="files or folders of tests that start no process")
    parser.add_argument("--count", type=int, default=300, help="the size of the sample")
    parser.add_argument("--seed", type=int, default=1, help="another seed draws another sample")
    parser.add_argument("--only", default="", help="a part of FILE:FUNCTION, such as lease.py or CatchUp.start")
    parser.add_argument("--verbose", action="store_true", help="also list the other mutants, and what killed them")
    options = parser.parse_args()
    # Every mutant gets the same examples, and a failure is neither shrunk nor stored.
    phases = [Phase.explicit, Phase.generate]
    settings.register_profile("mutants", derandomize=True, database=None, phases=phases, report_multiple_bugs=False)
    settings.load_profile("mutants")
    flags = ["-qq", "--assert=plain", "--tb=native", "--timeout=0", "-pno:cacheprovider", "-pno:hypothesispytest"]
    with tempfile.TemporaryDirectory() as folder:
        return pytest.main([*options.tests, "-m", "not slow", f"--basetemp={folder}", *flags], [MutationRun(options)])


if __name__ == "__main__":
    sys.exit(main())
