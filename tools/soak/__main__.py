"""Entry point of `./run soak`."""

import sys
from collections.abc import Sequence

from launch.terminal import interrupt_by_signal, reporter, run_command
from tools.soak import command, replication


def main(argv: Sequence[str]) -> int:
    options = command.parse(argv)
    interrupt_by_signal()
    if options.endurance:
        from tools.soak import endurance  # It needs the development requirements.

        return endurance.run(options, reporter(sys.stderr))
    return (replication.run if options.geo else command.run)(options, reporter(sys.stderr))


if __name__ == "__main__":
    sys.exit(run_command(main, sys.argv[1:]))
