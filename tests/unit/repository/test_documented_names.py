"""The errors, settings and commands that the guides and the reference name exist."""

import builtins
import re
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path

import click
import pytest

from scalable.cli import root
from scalable.domain.configuration.settings import SETTINGS
from scalable.utils.env import CLIENT_VARIABLES
from tests.support.paths import ROOT
from tests.support.settings import WITH_FILES, declared_settings

GUIDES = [
    ROOT / "README.md",
    ROOT / "docs/tutorial.md",
    *ROOT.glob("docs/how-to/*.md"),
    *ROOT.glob("docs/concepts/*.md"),
]
# The commands on the page about compatibility are Pulsar's.
PAGES = [*GUIDES, *set(ROOT.glob("docs/reference/*.md")) - {ROOT / "docs/reference/pulsar-compatibility.md"}]
SOURCE_FOLDERS = ("scalable", "spark", "tasks", "launch", "examples", "deploy", "flink/src/main")
SOURCE_SUFFIXES = (".py", ".sql", ".java", ".yml", ".yaml")
FOREIGN_NAMES = {
    "PostgreSQL": "autovacuum_freeze_max_age btree_gist hot_standby_feedback max_standby_streaming_delay",
    "PostgreSQL's tools": "pg_dump pg_upgrade synchronous_mode TimeZone topics_restored",
    "PgBouncer": "client_tls_cert_file client_tls_key_file client_tls_sslmode",
    "Pulsar's clients": "deliverAfter deliverAt ExclusiveWithFencing receiveMulti WaitForExclusive",
    "Pulsar's errors": "ProducerBlockedQuotaExceededError",
    "Pulsar's settings": "advertisedListeners maxTopicsPerNamespace topicLevelPoliciesEnabled",
    "Pulsar's stats settings": "statsUpdateFrequencyInSecs",
    "Pulsar's classes": "MetadataPendingAckStore MetadataTransactionBuffer ScalableTopicController",
    "Flink": "assignTimestampsAndWatermarks numLateRecordsDropped withTimestampAssigner",
    "Entra ID": "requestedAccessTokenVersion",
    "Others": "limit_conn LimitNOFILE SoftTimeLimitExceeded subPath subscribePattern",
}

CLASS_NAME = re.compile(r"`([A-Z][a-z]+[A-Z]\w*)`")
LOWERCASE_NAME = re.compile(r"`(?!scalable_)([a-z]+[A-Z_]\w*[a-z])[`=]")
"""Matches `topic_not_found` and `messageTtl`. It omits metrics, whose names are assembled at run time."""
FULL_COMMAND = re.compile(r"(?:^ *|`|\$[ (]|[|&] |node |=\S+ )scalable-topics ([^`\n]+)", re.MULTILINE)
SHORT_COMMAND = re.compile(rf"`((?:{'|'.join(root.command.commands)}) [a-z-][^`\n]*)`")
"""Matches a command without the program's name, such as `topics list`."""


def find_names(pattern: re.Pattern[str], pages: Iterable[Path]) -> list[tuple[str, str]]:
    """Return each page's name with each of its matches."""
    return sorted({(page.name, name) for page in pages for name in pattern.findall(page.read_text())})


def test_errors_codes_and_options_occur_in_the_code() -> None:
    known_names = {*dir(builtins), *" ".join(FOREIGN_NAMES.values()).split()}
    for folder in SOURCE_FOLDERS:
        for path in (ROOT / folder).rglob("*"):
            if path.suffix in SOURCE_SUFFIXES:
                known_names.update(re.findall(r"\w+", path.read_text()))

    named = find_names(CLASS_NAME, PAGES) + find_names(LOWERCASE_NAME, GUIDES)

    unknown = [(page, name) for page, name in named if name not in known_names]
    assert unknown == [], "Correct the name. If it belongs to another product, add it to FOREIGN_NAMES."


def test_environment_variables_are_read() -> None:
    settings = declared_settings()
    file_names = {f"{name}_FILE" for name, (reader, _) in settings.items() if reader in WITH_FILES}
    known_names = {*settings, *file_names, *CLIENT_VARIABLES}

    # A name that ends in an underscore is a prefix.
    named = find_names(re.compile(r"\bSCALABLE_\w*[A-Z]\b"), PAGES)

    assert [(page, name) for page, name in named if name not in known_names] == []


def test_settings_in_commands_are_declared() -> None:
    named = find_names(re.compile(r"\bsettings (?:set|remove) [\w/-]+ ([a-z]\w+)"), PAGES)

    assert named
    assert [(page, name) for page, name in named if name not in SETTINGS] == []


def test_commands_and_their_options_exist() -> None:
    unknown = []
    for page in PAGES:
        text = page.read_text().replace("\\\n", " ")
        for line in FULL_COMMAND.findall(text) + SHORT_COMMAND.findall(text):
            unknown += [f"{page.name}: {word} in `{line}`" for word in find_unknown_words(line)]
    assert unknown == []


@pytest.mark.parametrize(
    ("line", "unknown"),
    [
        ("-o json topics list public/default | jq --raw-output .", []),
        ("--url http://node topics lst", ["lst"]),
        ("topics create orders --segmnts=2", ["--segmnts"]),
    ],
)
def test_misspelled_command_is_found(line: str, unknown: list[str]) -> None:
    assert list(find_unknown_words(line)) == unknown


def find_unknown_words(line: str) -> Iterator[str]:
    """Yield the subcommands and options that the CLI lacks. An example may omit required arguments."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    command: click.Command = root.command

    for word in lexer:
        if word[:1] in tuple("|&;)>") or word == "--":
            return

        if re.match(r"--?[a-z]", word):
            name, equals_sign, _ = word.partition("=")
            option = find_option(command, name)
            if option is None:
                yield name
            elif not option.is_flag and not equals_sign:
                lexer.get_token()  # Skip the value.
        elif isinstance(command, click.Group) and word.islower():
            if word not in command.commands:
                yield word
                return
            command = command.commands[word]


def find_option(command: click.Command, name: str) -> click.Option | None:
    for parameter in command.get_params(click.Context(command)):
        if isinstance(parameter, click.Option) and name in (*parameter.opts, *parameter.secondary_opts):
            return parameter
    return None
