"""`scalable-topics-server report_load` runs the load reporter until it receives SIGTERM or SIGINT."""

import sys
from importlib.util import find_spec
from typing import NoReturn

from django.core.management.base import BaseCommand


class Command(BaseCommand):
    help = "Measure the load of all topics with Spark. For the options, run report_load --help."

    def run_from_argv(self, argv: list[str]) -> NoReturn:
        if find_spec("pyspark") is None:
            sys.exit("The load reporter needs Spark. Install the server's `spark` extra.")
        from spark.streaming import load_report

        sys.exit(load_report.main(argv[2:]))
