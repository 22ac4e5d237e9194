"""The subcommands of `./run`."""

import argparse
import os
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

from launch import check, demo, pulsar_storage, testing
from launch.addresses import LOCAL_ONLY, Addresses, resolve_addresses
from launch.data_directory import DataDirectory
from launch.demo.load_report import request_load_report
from launch.embedded.placement import describe_left_behind
from launch.instance import Instance
from launch.ports import HOST
from launch.processes.process import ROOT, LaunchError
from launch.replication import demo as geo_demo
from launch.supervisor import Report
from launch.terminal import (
    interrupt_by_signal,
    parse_directory,
    parse_port,
    print_banner,
    reporter,
    run_command,
)
from launch.tls import Tls
from scalable.replay import command

DEFAULT_DATA = ROOT / ".data"
MAX_PROCESS_COUNT = 16
"""Upper limit of `--nodes` and `--workers`."""


def _process_count(text: str) -> int:
    number = int(text) if text.isascii() and text.isdigit() else 0
    if not 1 <= number <= MAX_PROCESS_COUNT:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number between 1 and {MAX_PROCESS_COUNT}")
    return number


def _instance_options() -> argparse.ArgumentParser:
    options = argparse.ArgumentParser(add_help=False)
    data = Path(os.environ.get("SCALABLE_DATA_DIR") or DEFAULT_DATA)
    options.add_argument(
        "--data-dir",
        type=parse_directory,
        metavar="D",
        default=data,
        help="default: SCALABLE_DATA_DIR, or .data",
    )
    options.add_argument(
        "--port",
        type=parse_port,
        metavar="N",
        help="port of the first web node (default: 8080 or a free port)",
    )
    options.add_argument("--verbose", action="store_true", help="also print the process logs")
    return options


def up(argv: Sequence[str]) -> int:
    """Start all services and run the demo. The services keep running until Ctrl-C."""
    parser = argparse.ArgumentParser(
        prog="./run up", parents=[_instance_options()], description=up.__doc__, allow_abbrev=False
    )
    parser.add_argument(
        "--nodes", type=_process_count, metavar="N", default=1, help="number of web nodes (default: 1)"
    )
    parser.add_argument(
        "--workers", type=_process_count, metavar="N", default=1, help="number of Celery workers (default: 1)"
    )
    parser.add_argument("--no-replicator", action="store_true", help="do not send replicated topics to peers")
    parser.add_argument("--no-demo", action="store_true", help="do not run the demo or the sample traffic")
    parser.add_argument(
        "--no-spark", action="store_true", help="do not start the Spark load reporter; implies --no-demo"
    )
    pulsar_storage.add_option(parser)
    _add_address_options(parser)
    _add_tls_options(parser)
    options = parser.parse_args(argv)
    addresses = resolve_addresses(options.host, options.url)
    tls = _load_tls(options, addresses)
    interrupt_by_signal()
    report = reporter(sys.stdout)
    if addresses.is_exposed(tls):
        report(
            f"warning: listening on {addresses.host} without TLS exposes tokens and passwords "
            "(see docs/how-to/access-control.md)"
        )
    with Instance(
        options.data_dir,
        port=options.port,
        report=report,
        nodes=options.nodes,
        workers=options.workers,
        replicators=0 if options.no_replicator else 1,
        with_spark=not options.no_spark,
        with_pulsar=options.pulsar,
        echo=options.verbose,
        tls=tls,
        addresses=addresses,
    ) as instance:
        try:
            without_demo = options.no_demo or options.no_spark or not instance.can_change_topics
            _serve(instance, report, with_demo=not without_demo, with_pulsar=options.pulsar)
        except KeyboardInterrupt:
            report("stopping")
    return 0


def _add_tls_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("TLS", "All files use the PEM format.")
    group.add_argument("--tls-cert", type=Path, metavar="F", help="node certificate, including its chain")
    group.add_argument("--tls-key", type=Path, metavar="F", help="private key, readable only by its owner")
    group.add_argument(
        "--tls-client-ca",
        type=Path,
        metavar="F",
        help="require client certificates signed by these CAs; they must also sign the node certificate",
    )


def _add_address_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("addresses")
    group.add_argument("--host", metavar="H", default=HOST, help=f"address to listen on (default: {HOST})")
    group.add_argument(
        "--url",
        metavar="URL",
        action="append",
        default=[],
        help="public URL of a node, such as https://example.com/mq; repeat for each node",
    )


def _load_tls(options: argparse.Namespace, addresses: Addresses = LOCAL_ONLY) -> Tls | None:
    files = (options.tls_cert, options.tls_key)
    if not any((*files, options.tls_client_ca)):
        return None
    if not all(files):
        raise LaunchError("TLS requires both --tls-cert and --tls-key")
    client_ca: Path | None = options.tls_client_ca
    tls = Tls(files[0].resolve(), files[1].resolve(), client_ca.resolve() if client_ca else None)
    tls.check(addresses.local_host)
    return tls


def _serve(instance: Instance, report: Report, *, with_demo: bool, with_pulsar: bool) -> NoReturn:
    for line in describe_left_behind():
        report(line)
    print_banner(instance, new_password=instance.new_password, login_token=instance.login_token)
    if with_demo:
        # The demo prints its own errors.
        demo.main(["--pulsar"] if with_pulsar else [], instance.running, is_optional=True)
        instance.start_traffic()
        print_banner(instance)
        request_load_report(instance.running, report)
    while True:
        signal.pause()


def run_demo(argv: Sequence[str]) -> int:
    """Run the demo against the data directory's instance, starting it temporarily if necessary."""
    parser = argparse.ArgumentParser(
        prog="./run demo",
        usage=demo.USAGE,
        parents=[_instance_options()],
        add_help=False,
        allow_abbrev=False,
    )
    _add_tls_options(parser)
    options, rest = parser.parse_known_args(argv)
    demo_options = demo.parse(rest)  # Reject invalid options before starting an instance.
    tls = _load_tls(options)
    if demo_options.geo:
        if tls or options.port:
            parser.error("--geo starts temporary instances, so --port and the TLS options do not apply")
        interrupt_by_signal()
        return geo_demo.run(demo_options, reporter(sys.stderr), echo=options.verbose)
    running = DataDirectory(options.data_dir).running()
    if running is not None:
        return demo.main(rest, running)
    interrupt_by_signal()
    report = reporter(sys.stderr)
    with Instance(
        options.data_dir,
        port=options.port,
        report=report,
        with_pulsar=demo_options.pulsar,
        echo=options.verbose,
        tls=tls,
    ) as instance:
        return demo.main(rest, instance.running)


def soak(argv: Sequence[str]) -> NoReturn:
    _become("tools.soak", argv)


def bench(argv: Sequence[str]) -> NoReturn:
    _become("tools.bench", argv)


def lock(argv: Sequence[str]) -> NoReturn:
    _become("tools.outdated" if "--outdated" in argv else "tools.lock", argv)


def _become(module: str, arguments: Sequence[str]) -> NoReturn:
    os.chdir(ROOT)
    os.execv(sys.executable, [sys.executable, "-m", module, *arguments])


COMMANDS: dict[str, Callable[[Sequence[str]], int]] = {
    "up": up,
    "demo": run_demo,
    "soak": soak,
    "replay": command.main,
    "test": testing.main,
    "check": check.main,
    "bench": bench,
    "lock": lock,
}


def main(argv: Sequence[str]) -> int:
    name, *rest = argv or ["up"]
    return run_command(COMMANDS[name], rest)
