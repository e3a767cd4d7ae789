"""The entry point of `bus-kv` and `python -m bus_kv`. It also runs where only the client is installed."""

import sys

from bus_kv.runtime.extra import missing_extra


def main() -> int:
    if problem := missing_extra("the command line"):
        print(f"bus-kv: {problem}", file=sys.stderr)
        return 1
    from bus_kv.tools.cli import app

    return app.main()


if __name__ == "__main__":
    sys.exit(main())
