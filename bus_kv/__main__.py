"""The entry point of `bus-kv` and `python -m bus_kv`. It also runs where only the client is installed."""

import sys


def main() -> int:
    # A container runs this command every few seconds, so it must not import the rest of the command line.
    if sys.argv[1:2] == ["healthcheck"] and len(sys.argv) <= 3 and not sys.argv[-1].startswith("-"):
        from bus_kv.tools.healthcheck import probe

        return probe(*sys.argv[2:])
    from bus_kv.runtime.extra import missing_extra

    if problem := missing_extra("the command line"):
        print(f"bus-kv: {problem}", file=sys.stderr)
        return 1
    from bus_kv.tools.cli import app

    return app.main()


if __name__ == "__main__":
    sys.exit(main())
