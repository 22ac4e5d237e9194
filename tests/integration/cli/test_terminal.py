"""What a producer writes cannot control an operator's terminal."""

import io
import json
from contextlib import redirect_stderr, redirect_stdout

import click

from scalable.cli.output import Output, report_click_error, report_error
from scalable.cli.root import run
from scalable.client import Admin, Producer
from scalable.domain.errors import MalformedBody
from tests.support.processes import LiveNode

HOSTILE = "é\x1b]52;c;aGk=\x07\x9b2K\x7f\u202e\r."
ESCAPED = r"é\u001b]52;c;aGk=\u0007\u009b2K\u007f\u202e\r."


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_messages_are_escaped_only_on_a_terminal(live_node: LiveNode) -> None:
    def show(stream: io.StringIO, command: str) -> str:
        with redirect_stdout(stream):
            assert run(["--url", live_node.url, "--token", live_node.admin_token, *command.split()]) == 0
        return stream.getvalue()

    topic = "public/default/escapes"
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic(topic)
    with Producer(live_node.url, topic, live_node.admin_token) as producer:
        producer.send("k", HOSTILE)
    for command in (f"browse {topic}", f"trace {topic} k", f"export {topic} --format csv"):
        assert ESCAPED in show(Terminal(), f"messages {command}")
        assert HOSTILE in show(io.StringIO(), f"messages {command}")
    line = show(Terminal(), f"-o json messages browse {topic}")
    assert (ESCAPED in line, json.loads(line)["value"]) == (True, HOSTILE)


def test_tables_warnings_and_errors_are_escaped() -> None:
    with redirect_stdout(Terminal()) as terminal, redirect_stderr(terminal):
        output = Output(as_json=False)
        output.rows([{"error": HOSTILE}], ["error"], empty="")
        output.document({HOSTILE: 1})
        output.warn(HOSTILE)
        report_error(MalformedBody(problem=HOSTILE), as_json=False)
        report_click_error(click.ClickException(HOSTILE), as_json=False)
    assert terminal.getvalue().count(ESCAPED) == 5
