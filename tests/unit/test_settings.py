"""Settings are validated at startup."""

import os
import runpy
import subprocess
import sys
import traceback
from pathlib import Path
from typing import Any

import pytest
from environs import EnvError

from scalable import settings
from scalable.domain.autoscale.policy import CHANGE_THRESHOLD_SETTING, SETTINGS
from scalable.utils.env import CLIENT_VARIABLES
from spark.master import WITHHELD
from tests.support.paths import ROOT
from tests.support.settings import FILE, INVALID_VALUES, declared_settings

UNVALIDATED = {
    "SCALABLE_BINARY_ANONYMOUS_ROLE",
    "SCALABLE_BINARY_HOST",
    "SCALABLE_DATABASE_VOLUME",
    "SCALABLE_DATA_DIR",
    *(f"SCALABLE_OIDC_{name}" for name in ("AUDIENCE", "CLIENT_ID", "GROUPS_CLAIM", "USER_CLAIM")),
    "SCALABLE_PREVIOUS_FAILURE",
    *(f"SCALABLE_TOKEN_{name}" for name in ("AUDIENCE", "ISSUER", "ROLE_CLAIM")),
    "SPARK_MASTER",
}
PARSED_ELSEWHERE = {"SCALABLE_SPARK_STORAGE", "SCALABLE_UTC_OFFSET"}


def load(monkeypatch: pytest.MonkeyPatch, **environment: str) -> dict[str, object]:
    """Load the settings with only these variables set."""
    for name in (*declared_settings(), *SETTINGS, CHANGE_THRESHOLD_SETTING):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    return runpy.run_path(str(FILE))


def test_only_expected_settings_are_unvalidated() -> None:
    strings = {name for name, (reader, _) in declared_settings().items() if reader == "str"}
    assert strings == UNVALIDATED | PARSED_ELSEWHERE


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    "name", sorted(name for name, (reader, _) in declared_settings().items() if reader in INVALID_VALUES)
)
def test_invalid_setting_is_named_in_error(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for value in INVALID_VALUES[declared_settings()[name][0]]:
        with pytest.raises(EnvError, match=name):
            load(monkeypatch, **{name: value})


@pytest.mark.sweep
@pytest.mark.parametrize("name", sorted({*SETTINGS, CHANGE_THRESHOLD_SETTING}))
def test_invalid_policy_default_is_named_in_error(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for value in ("ture", "fast", "5parsecs"):
        with pytest.raises(EnvError, match=name):
            load(monkeypatch, **{name: value})


def test_conflicting_policy_defaults_are_all_named(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with pytest.raises(EnvError, match="MaxSegments, scalableTopicMinSegments:"):
        load(monkeypatch, scalableTopicMaxSegments="2", scalableTopicMinSegments="4")


@pytest.mark.parametrize(("heartbeat", "timeout"), [("10", "10"), ("30", ""), ("", "1.5")])
def test_heartbeat_must_be_shorter_than_node_timeout(
    heartbeat: str, timeout: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    named = "SCALABLE_NODE_HEARTBEAT_SECONDS=.* must be less than SCALABLE_NODE_TIMEOUT_SECONDS"
    with pytest.raises(EnvError, match=named):
        load(
            monkeypatch,
            SCALABLE_NODE_HEARTBEAT_SECONDS=heartbeat,
            SCALABLE_NODE_TIMEOUT_SECONDS=timeout,
        )


def test_proxy_addresses_accept_networks_and_wildcard(monkeypatch: pytest.MonkeyPatch) -> None:
    for value in ("*", "10.1.0.7", "10.1.0.0/16,::1", "fd00::/8, 127.0.0.1"):
        loaded = load(monkeypatch, SCALABLE_PROXY_ADDRESSES=value)["SCALABLE_PROXY_ADDRESSES"]
        assert loaded == [each.strip() for each in value.split(",")]


@pytest.mark.parametrize(
    "name", sorted(name for name, (reader, _) in declared_settings().items() if reader.endswith("_file"))
)
def test_missing_file_is_rejected_and_exposed_one_gets_a_warning(
    name: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with pytest.raises(EnvError, match=f"{name}=.*No such file"):
        load(monkeypatch, **{name: str(tmp_path / "missing")})
    if declared_settings()[name][0] == "secret_file":
        shared = tmp_path / "shared"
        shared.write_text("a secret" * 8)
        shared.chmod(0o640)
        loaded = load(monkeypatch, **{name: str(shared)})
        assert f"chmod 600 {shared}" in str(loaded["SCALABLE_SETTING_WARNINGS"])


@pytest.mark.parametrize(
    ("words", "value"), [(("1", "true", "Yes", "ON"), True), (("0", "false", "No", "OFF", ""), False)]
)
def test_boolean_spellings(words: tuple[str, ...], value: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    for word in words:
        assert load(monkeypatch, SCALABLE_READ_ONLY=word)["SCALABLE_READ_ONLY"] is value


def test_choices_ignore_case(monkeypatch: pytest.MonkeyPatch) -> None:
    loaded = load(monkeypatch, SCALABLE_LOG_FORMAT="JSON", SCALABLE_LOG_LEVEL="warning")
    logging = loaded["LOGGING"]
    assert isinstance(logging, dict)
    assert (logging["handlers"]["console"]["formatter"], logging["root"]["level"]) == ("json", "WARNING")


def database(monkeypatch: pytest.MonkeyPatch, url: str, **environment: str) -> dict[str, Any]:
    databases = load(monkeypatch, DATABASE_URL=url, **environment)["DATABASES"]
    assert isinstance(databases, dict)
    return {**databases["default"], **databases["default"]["OPTIONS"]}


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        (
            "postgresql://u:p%40ss@a:5432,[::1]:5433/topics?target_session_attrs=read-write",
            {"HOST": "a,::1", "PORT": "5432,5433", "PASSWORD": "p@ss", "target_session_attrs": "read-write"},
        ),
        ("postgres://%2Frun%2Fpostgresql/topics", {"HOST": "/run/postgresql", "NAME": "topics"}),
        ("postgresql://u@/a?host=/run&dbname=b", {"HOST": "/run", "NAME": "b"}),
        ("postgresql://u@h", {"NAME": "u"}),
        ("host=h dbname='my topics'", {"HOST": "h", "NAME": "my topics"}),
        (
            "postgresql://h/d?application_name=shop&connect_timeout=9",
            {"application_name": "shop", "connect_timeout": "9"},
        ),
    ],
)
def test_database_url_is_read_by_libpq(
    url: str, expected: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert expected.items() <= database(monkeypatch, url).items()


@pytest.mark.parametrize(
    ("query", "environment", "expected"),
    [
        ("", {}, "primary"),
        ("target_session_attrs=any", {}, "any"),
        ("", {"PGTARGETSESSIONATTRS": "read-write"}, "read-write"),
        ("", {"SCALABLE_TRANSACTION_POOLING": "true"}, None),
    ],
)
def test_direct_connections_refuse_a_standby_by_default(
    query: str, environment: dict[str, str], expected: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = database(monkeypatch, f"postgresql://h/d?{query}", **environment)
    assert options.get("target_session_attrs") == expected


def test_session_options_are_kept_from_every_source(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (services := tmp_path / "services").write_text("[shop]\ndbname=orders\noptions=-c search_path=service\n")
    environment = {"PGOPTIONS": "-c search_path=variable", "PGSERVICEFILE": str(services)}
    for query, source in (
        ("", "variable"),
        ("service=shop", "service"),
        ("options=-csearch_path%3Durl", "url"),
    ):
        options = database(monkeypatch, f"postgresql://h?{query}", **environment)["options"]
        assert options.startswith("-c lock_timeout=5000 ")
        assert options.endswith(f"search_path={source}")


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("postgresql://u:pa55word@h/d?schema=broker", "no parameter schema"),
        ("postgresql://u:pa55word%zz@h/d", "Percent-encode"),
        ("postgresql://u:pa55word/x@h/d", "port is invalid"),
        ("postgresql://u:x@pa55word@h/d", "password is ambiguous"),
        ("postgresql://u:1/pa55word@h/d", "password is ambiguous"),
        ("postgresql://u:pa55word@h/d?options=-c%20lock_timeout%3D0", "SCALABLE_LOCK_TIMEOUT_MS"),
    ],
)
def test_invalid_database_url_is_explained(url: str, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(EnvError, match=f"DATABASE_URL.*{message}") as caught:
        database(monkeypatch, url)
    assert "pa55word" not in "".join(traceback.format_exception(caught.value, limit=0))


def test_errors_do_not_leak_passwords(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("DATABASE_URL", "REDIS_URL"):
        with pytest.raises(EnvError, match=name) as caught:
            load(monkeypatch, **{name: "mysql://me:pa55word@host/name"})
        assert "pa55word" not in str(caught.value)


@pytest.mark.parametrize(
    ("frame", "message", "fits"),
    [(8, 7, True), (16, 7, True), (16, 8, False), (8, 8, False), (4, 3, True), (4, 4, False)],
)
def test_message_limit_must_fit_frame_and_batch(
    frame: int, message: int, fits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = {
        "SCALABLE_MAX_FRAME_BYTES": str(frame * settings.MIB),
        "SCALABLE_MAX_MESSAGE_BYTES": str(message * settings.MIB),
    }
    if fits:
        assert load(monkeypatch, **sizes)["SCALABLE_MAX_MESSAGE_BYTES"] == message * settings.MIB
    else:
        with pytest.raises(EnvError, match="SCALABLE_MAX_MESSAGE_BYTES"):
            load(monkeypatch, **sizes)


def test_frame_limit_cannot_exceed_uvicorn_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    from uvicorn.config import Config

    limit = Config("scalable.asgi:application").ws_max_size
    assert load(monkeypatch, SCALABLE_MAX_FRAME_BYTES=str(limit))
    with pytest.raises(EnvError, match="SCALABLE_MAX_FRAME_BYTES"):
        load(monkeypatch, SCALABLE_MAX_FRAME_BYTES=str(limit + 1))


def test_spark_processes_receive_no_credentials() -> None:
    hidden = {
        name
        for name, (reader, _) in declared_settings().items()
        if reader in {"server", "secret", "secret_file"}
    }
    assert hidden < WITHHELD


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("SCALABLE_READONLY", "Did you mean SCALABLE_READ_ONLY?"),
        ("SCALABLE_SUPERUSER_ROLE", "Did you mean SCALABLE_SUPERUSER_ROLES?"),
        ("SCALABLE_TOKEN_PUBLICKEY_FILE", "Did you mean SCALABLE_TOKEN_PUBLIC_KEY_FILE?"),
        ("scalable_secure_cookies", "Did you mean SCALABLE_SECURE_COOKIES?"),
        ("SCALABLE_LOGIN_ATTEMPT", "Did you mean SCALABLE_LOGIN_ATTEMPTS?"),
        ("scalableTopicAutoScaleEnabeld", "Did you mean scalableTopicAutoScaleEnabled?"),
        ("scalableTopicMaxsegments", "Did you mean scalableTopicMaxSegments?"),
        ("SCALABLETOPICMINSEGMENTS", "Did you mean scalableTopicMinSegments?"),
        ("scalableTopicXyzzy", "See docs/reference/settings.md."),
        ("SCALABLE_XYZZY", "See docs/reference/settings.md."),
    ],
)
def test_unknown_setting_warning_omits_value(
    name: str, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (reported,) = ignored(monkeypatch, **{name: "hunter2"})
    assert reported.startswith(f"Ignoring unknown setting {name}. {message}")
    assert "hunter2" not in reported


@pytest.mark.nightly
def test_known_settings_cause_no_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    names = [
        name for name in (*declared_settings(), *CLIENT_VARIABLES) if name.lower().startswith("scalable")
    ]
    script = "from scalable import settings; print(settings.SCALABLE_SETTING_WARNINGS)"
    environment = {**os.environ, **dict.fromkeys(names, "")}
    run = subprocess.run(
        [sys.executable, "-c", script], cwd=ROOT, env=environment, capture_output=True, text=True, check=True
    )
    assert run.stdout == "[]\n"
    assert ignored(monkeypatch, OTHERS_URL="x", _SCALABLE_TOPICS_COMPLETE="bash_source") == []


@pytest.mark.parametrize(
    ("environment", "enabled"),
    [
        ({}, True),
        ({"scalableTopicEnabled": "false"}, False),
        ({"scalableTopicEnabled": "false", "SCALABLE_TOPICS_ENABLED": "true"}, True),
    ],
)
def test_feature_switch_accepts_pulsar_name(
    environment: dict[str, str], enabled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert load(monkeypatch, **environment)["SCALABLE_TOPICS_ENABLED"] is enabled


def test_kubernetes_service_variables_cause_no_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    results = [
        "PORT",
        "SERVICE_HOST",
        "SERVICE_PORT",
        "SERVICE_PORT_HTTP",
        "PORT_8080_TCP",
        "PORT_8080_TCP_ADDR",
    ]
    assert ignored(monkeypatch, **{f"SCALABLE_TOPICS_{end}": "10.0.0.1" for end in results}) == []


def ignored(monkeypatch: pytest.MonkeyPatch, **environment: str) -> list[str]:
    """Return the unknown-setting warnings for these variables."""
    for name in [each for each in os.environ if each.lower().startswith("scalable")]:
        monkeypatch.delenv(name)
    reported = load(monkeypatch, **environment)["SCALABLE_SETTING_WARNINGS"]
    assert isinstance(reported, list)
    return reported


@pytest.mark.parametrize(
    ("content", "message"), [("", "is not a PEM public key"), ("junk", "is not a PEM public key")]
)
def test_invalid_public_key_file_is_rejected(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, content: str, message: str
) -> None:
    (file := tmp_path / "key.pem").write_text(content)
    with pytest.raises(EnvError, match=rf"^SCALABLE_TOKEN_PUBLIC_KEY_FILE={file} .*{message}"):
        load(monkeypatch, SCALABLE_TOKEN_PUBLIC_KEY_FILE=str(file))


@pytest.mark.parametrize(
    ("environment", "enabled"),
    [
        ({}, True),
        ({"SCALABLE_PREPARED_STATEMENTS": "false"}, False),
        ({"SCALABLE_TRANSACTION_POOLING": "true"}, False),
        ({"SCALABLE_TRANSACTION_POOLING": "true", "SCALABLE_PREPARED_STATEMENTS": "true"}, True),
    ],
)
def test_prepared_statements_are_opt_in_behind_a_pooler(
    environment: dict[str, str], enabled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    databases = load(monkeypatch, **environment)["DATABASES"]
    assert isinstance(databases, dict)
    assert (databases["default"]["OPTIONS"]["prepare_threshold"] is not None) == enabled


def test_weak_token_secret_is_accepted_only_as_the_fallback(monkeypatch: pytest.MonkeyPatch) -> None:
    weak, strong = "w" * 31, "s" * 32
    with pytest.raises(EnvError, match=r"openssl rand.*SCALABLE_TOKEN_SECRET_FALLBACK"):
        load(monkeypatch, SCALABLE_TOKEN_SECRET=weak)
    loaded = load(monkeypatch, SCALABLE_TOKEN_SECRET=strong, SCALABLE_TOKEN_SECRET_FALLBACK=weak)
    assert "FALLBACK is shorter than 32 bytes" in str(loaded["SCALABLE_SETTING_WARNINGS"])
