"""Django settings. This is the only server module that reads the environment.

Every setting has a default, so that mypy and `makemigrations` can load the module without any
configuration. The tables in docs/reference/settings.md are generated from this module: read one variable per
statement, in a section above "Internal", and describe it in a docstring below.
"""

import os
import re
import secrets
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

from django.utils.csp import CSP
from environs import EnvError, validate

from scalable.db import session_settings
from scalable.domain import limits
from scalable.domain.autoscale.policy import (
    CHANGE_THRESHOLD_SETTING,
    SETTINGS,
    change_threshold,
    policy_defaults,
)
from scalable.domain.autoscale.policy import SETTING_PREFIX as POLICY_PREFIX
from scalable.domain.errors import InvalidParameter, MalformedPolicy, PolicyInvalid
from scalable.domain.jobs import UTC_OFFSET, history_zone
from scalable.locations import STORAGE_SETTING, storage_location
from scalable.utils.env import (
    SettingsEnv,
    listener_url,
    parse_database_url,
    read_libpq_defaults,
    validate_cors_origins,
    validate_database_url,
    validate_label,
    validate_networks,
    validate_node_url,
    validate_origins,
    validate_provider_url,
    validate_pulsar_url,
)
from scalable.utils.valkey import ValkeyUrl, validate_valkey_url
from scalable.wire.records.header import MAX_BATCH_BYTES

BASE_DIR = Path(__file__).resolve().parent.parent
MIB = 1024 * 1024
T = TypeVar("T")

env = SettingsEnv()
# Larger values overflow timestamps, timers or integer columns.
_MAX_SECONDS = 100 * 366 * 86_400
_NON_NEGATIVE = validate.Range(0, _MAX_SECONDS)
_POSITIVE = validate.Range(0.01, _MAX_SECONDS)
_NON_NEGATIVE_INT = validate.Range(0, 2**31 - 1)
_POSITIVE_INT = validate.Range(1, 2**31 - 1)
_BYTES = validate.Range(0, 2**63 - 1)

# With the default TCP settings, detecting a dead database host takes about 15 minutes.
TCP_KEEPALIVE_OPTIONS = {
    "keepalives_idle": 5,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}


def _database(url: str, *, pool_size: int) -> dict[str, Any]:
    parameters = parse_database_url(url)
    # An explicit value hides the one in PGOPTIONS or the service file, so include that.
    effective = read_libpq_defaults(parameters.get("service")) | parameters
    session_options = effective.get("options", "")

    required_settings = session_settings.list_settings(
        lock_timeout_ms=_lock_timeout_ms, idle_timeout_ms=_idle_timeout_ms
    )
    timeouts_ms = {"lock_timeout": _lock_timeout_ms, "idle_in_transaction_session_timeout": _idle_timeout_ms}
    if any(name in session_options.lower().replace("-", "_") for name in timeouts_ms):
        raise EnvError(
            f"The options of DATABASE_URL must not set {' or '.join(timeouts_ms)}."
            " Set SCALABLE_LOCK_TIMEOUT_MS or SCALABLE_IDLE_TRANSACTION_TIMEOUT_MS instead."
        )

    libpq_names = {"HOST": "host", "PORT": "port", "USER": "user", "PASSWORD": "password", "NAME": "dbname"}
    config = {key: parameters.pop(name, "") for key, name in libpq_names.items()}
    defaults = {**TCP_KEEPALIVE_OPTIONS, "connect_timeout": 5, "application_name": "scalable"}
    if not _uses_pooler:  # A pooler reports the role that its server had at the first login.
        # Unlike "read-write", this accepts a primary that is read-only, so that the health check can say so.
        defaults["target_session_attrs"] = "primary"
    options: dict[str, Any] = {name: effective.get(name, value) for name, value in defaults.items()}
    options |= parameters

    # The ORM binds parameters on the client, so its queries are never prepared.
    options["prepare_threshold"] = 5 if _prepares_statements else None
    if not _uses_pooler:  # A pooler refuses these options. The engine checks the settings in either case.
        startup_options = session_settings.format_startup_options(required_settings)
        options["options"] = " ".join(filter(None, [startup_options, session_options]))
    if pool_size:
        options["pool"] = {"min_size": 1, "max_size": pool_size, "max_idle": 60}

    return {
        **config,
        "ENGINE": "scalable.db.backend",
        "NAME": effective.get("dbname") or effective.get("user", ""),
        "CONN_HEALTH_CHECKS": True,
        "DISABLE_SERVER_SIDE_CURSORS": _uses_pooler,  # Each transaction may run in another session.
        "OPTIONS": options,
        "TIMEOUTS_MS": timeouts_ms,
        "SESSION_SETTINGS": required_settings,
    }


def _read_broker_settings(read: Callable[[Mapping[str, str]], T]) -> T:
    """Read the broker settings of PIP-483, and name the offending variables in any error."""
    try:
        return read(os.environ)
    except (MalformedPolicy, PolicyInvalid) as error:
        names = [name for name in (*SETTINGS, CHANGE_THRESHOLD_SETTING) if os.environ.get(name)]
        if isinstance(error, MalformedPolicy):
            names = [name for name in names if error.field in {name, SETTINGS.get(name)}]
        raise EnvError(f"Invalid {', '.join(names)}: {error}") from None


def _parse_limits(name: str, entries: list[str], known: limits.Values) -> limits.Values:
    try:
        return limits.parse_setting(entries, known)
    except InvalidParameter as error:
        raise EnvError(f"Invalid {name}: {error}") from None


# Servers and addresses

_database_url = env.str("DATABASE_URL", "", validate=validate_database_url)
"""PostgreSQL 15 or newer, as `postgresql://user:password@host:5432/name` or
[any other form that libpq accepts](docs/how-to/deployment.md#choose-the-database)."""
SCALABLE_DATABASE_CONFIGURED = bool(_database_url)
SCALABLE_REDIS_URL = env.str("REDIS_URL", "redis://127.0.0.1:6379/0", validate=validate_valkey_url)
"""Valkey or Redis, for tasks and notifications, as `redis://:password@host:6379/0` or
[with Sentinel or a Unix socket](docs/how-to/deployment.md#choose-the-valkey-server). Each installation needs
its own database number."""
SCALABLE_REDIS_PREFIX = "scalable:"
SPARK_MASTER = env.str("SPARK_MASTER", "local[2]")
"""The Spark master for the load pipeline and [batch jobs](docs/how-to/spark-jobs.md)."""
SCALABLE_LOAD_REPORTER_ENABLED = env.bool("SCALABLE_LOAD_REPORTER_ENABLED", True)
"""Set to false if the installation has no load reporter, so that its health does not depend on one."""
SCALABLE_DATA_DIR = Path(env.str("SCALABLE_DATA_DIR", str(BASE_DIR / ".data")))
"""The directory for logs, tokens and local files. The default is `.data` beside the `scalable` package."""
_spark_storage = env.str("SCALABLE_SPARK_STORAGE", "")
"""The folder or [`s3://BUCKET/PREFIX`](docs/how-to/spark-jobs.md#use-object-storage) for Spark's checkpoint,
history and results. The default is `spark` in the data directory. Also set it for the load reporter."""
try:
    SCALABLE_SPARK_STORAGE = storage_location(
        {STORAGE_SETTING: _spark_storage or f"{SCALABLE_DATA_DIR}/spark"}
    )
except ValueError as error:
    raise EnvError(str(error)) from None
SCALABLE_NODE_URL = env.str("SCALABLE_NODE_URL", "http://127.0.0.1:8080", validate=validate_node_url).rstrip(
    "/"
)
"""The URL at which clients and other nodes reach this node. It can have a
[path prefix](docs/how-to/deployment.md#serve-behind-nginx)."""
_node = urlsplit(SCALABLE_NODE_URL)
_is_encrypted = _node.scheme == "https"
_allowed_hosts = env.csv("SCALABLE_ALLOWED_HOSTS", "127.0.0.1,localhost,[::1]")
"""Accepted Host headers, in addition to the node's own host."""
_cors_origins = env.csv("SCALABLE_CORS_ORIGINS", "", validate=validate_cors_origins)
"""Origins whose pages may call the REST API and open WebSockets with a token, or `*` for all."""
_trusted_origins = env.csv("SCALABLE_TRUSTED_ORIGINS", "", validate=validate_origins)
"""Other origins whose pages may open WebSockets and make changes with a console login."""
SCALABLE_BEHIND_PROXY = env.bool("SCALABLE_BEHIND_PROXY", False)
"""Trust `X-Forwarded-For` and `X-Forwarded-Proto` from the proxy addresses."""
SCALABLE_PROXY_ADDRESSES = env.csv("SCALABLE_PROXY_ADDRESSES", "127.0.0.1,::1", validate=validate_networks)
"""Addresses or networks of trusted proxies. `*` trusts every client."""
_enabled_by_pulsar_name = env.bool("scalableTopicEnabled", True)
"""Pulsar's name for `SCALABLE_TOPICS_ENABLED`."""
SCALABLE_TOPICS_ENABLED = env.bool("SCALABLE_TOPICS_ENABLED", _enabled_by_pulsar_name)
"""`false` disables all topic endpoints and background work. The data is kept. Defaults to
`scalableTopicEnabled`."""
SCALABLE_READ_ONLY = env.bool("SCALABLE_READ_ONLY", False)
"""Enable [read-only mode](docs/how-to/audit.md#read-only-mode)."""
SCALABLE_INSTALLATION_NAME = env.str("SCALABLE_INSTALLATION_NAME", "", validate=validate_label).strip()
"""A name such as `Production`, which labels the console and notifications. Set it for nodes and workers."""
SCALABLE_INSTALLATION_COLOR = env.choice(
    "SCALABLE_INSTALLATION_COLOR", "red", ["red", "orange", "green", "blue", "purple", "gray"]
)
"""The label's colour: `red`, `orange`, `green`, `blue`, `purple` or `gray`."""

# Pulsar's binary protocol

SCALABLE_BINARY_URL = env.str("SCALABLE_BINARY_URL", "", validate=listener_url("pulsar"))
"""The URL at which Pulsar's clients reach this node, as `pulsar://host:6650`. If unset, the node does not
listen for them. Set it on all nodes or on none."""
SCALABLE_BINARY_TLS_URL = env.str("SCALABLE_BINARY_TLS_URL", "", validate=listener_url("pulsar+ssl"))
"""The same with TLS, as `pulsar+ssl://host:6651`."""
SCALABLE_BINARY_HOST = env.str("SCALABLE_BINARY_HOST", "127.0.0.1")
"""The address to listen on, or `*` for all. `serve` defaults it to its `--host`."""
_binary_port = env.int("SCALABLE_BINARY_PORT", 0, validate=validate.Range(0, 65_535))
"""The port to listen on. 0 means that of the URL."""
SCALABLE_BINARY_PORT = _binary_port or urlsplit(SCALABLE_BINARY_URL).port or 0
_binary_tls_port = env.int("SCALABLE_BINARY_TLS_PORT", 0, validate=validate.Range(0, 65_535))
"""The same for TLS."""
SCALABLE_BINARY_TLS_PORT = _binary_tls_port or urlsplit(SCALABLE_BINARY_TLS_URL).port or 0
SCALABLE_BINARY_TLS_CERT = env.file("SCALABLE_BINARY_TLS_CERT")
"""The certificate file of the TLS port."""
SCALABLE_BINARY_TLS_KEY = env.file("SCALABLE_BINARY_TLS_KEY")
"""The key file of that certificate."""
SCALABLE_BINARY_TLS_CLIENT_CA = env.file("SCALABLE_BINARY_TLS_CLIENT_CA")
"""Require client certificates from this CA on the TLS port."""
if SCALABLE_BINARY_TLS_URL and not SCALABLE_BINARY_TLS_CERT:
    raise EnvError("SCALABLE_BINARY_TLS_URL requires SCALABLE_BINARY_TLS_CERT.")
SCALABLE_BINARY_ANONYMOUS_ROLE = env.str("SCALABLE_BINARY_ANONYMOUS_ROLE", "")
"""The role of Pulsar clients that have no credentials. If unset, they are refused."""

# Security

_secret_key = env.secret("SCALABLE_SECRET_KEY")
"""Signs console sessions and encrypts stored credentials. Random if unset."""
SECRET_KEY = _secret_key or secrets.token_urlsafe(48)
SCALABLE_SECRET_KEY_CONFIGURED = bool(_secret_key)
SECRET_KEY_FALLBACKS = list(filter(None, [env.secret("SCALABLE_SECRET_KEY_FALLBACK")]))
"""A second key that is accepted while you
[rotate the secret key](docs/how-to/access-control.md#rotate-the-secret-key)."""
_token_secret = env.secret("SCALABLE_TOKEN_SECRET")
"""Signs tokens (HS256), and needs at least 32 bytes. Random if unset."""
_MIN_SECRET_BYTES = 32  # RFC 7518, section 3.2. Whoever has one token can test guesses offline.
if 0 < len(_token_secret.encode()) < _MIN_SECRET_BYTES:
    raise EnvError(
        f"SCALABLE_TOKEN_SECRET is shorter than {_MIN_SECRET_BYTES} bytes and could be guessed. "
        "Generate one with `openssl rand -hex 32`. To keep the existing tokens valid while you replace them, "
        "move the old secret to SCALABLE_TOKEN_SECRET_FALLBACK."
    )
SCALABLE_TOKEN_SECRET = _token_secret or secrets.token_urlsafe(48)
SCALABLE_TOKEN_SECRET_CONFIGURED = bool(_token_secret)
SCALABLE_TOKEN_SECRET_FALLBACK = env.secret("SCALABLE_TOKEN_SECRET_FALLBACK")
"""A second secret that is accepted while you
[rotate the token secret](docs/how-to/access-control.md#rotate-the-token-secret)."""
SCALABLE_TOKEN_PUBLIC_KEY = env.public_key("SCALABLE_TOKEN_PUBLIC_KEY")
"""A PEM key that verifies [the tokens of your own issuer](docs/how-to/single-sign-on.md#use-your-own-issuer)
(RS256)."""
SCALABLE_TOKEN_ISSUER = env.str("SCALABLE_TOKEN_ISSUER", "")
"""The `iss` claim that those tokens must have."""
SCALABLE_TOKEN_AUDIENCE = env.str("SCALABLE_TOKEN_AUDIENCE", "")
"""The `aud` claim that those tokens must have. If unset, they must have none."""
SCALABLE_TOKEN_ROLE_CLAIM = env.str("SCALABLE_TOKEN_ROLE_CLAIM", "sub")
"""The claim of those tokens that names the role."""
SCALABLE_OIDC_ISSUER = env.str("SCALABLE_OIDC_ISSUER", "", validate=validate_provider_url)
"""The issuer URL of an OpenID Connect provider, for [single sign-on](docs/how-to/single-sign-on.md)."""
SCALABLE_OIDC_CLIENT_ID = env.str("SCALABLE_OIDC_CLIENT_ID", "")
"""The console's client id at the provider. Without it, only the API accepts the provider's users."""
SCALABLE_OIDC_CLIENT_SECRET = env.secret("SCALABLE_OIDC_CLIENT_SECRET")
"""The secret of that client."""
SCALABLE_OIDC_AUDIENCE = env.str("SCALABLE_OIDC_AUDIENCE", SCALABLE_OIDC_CLIENT_ID)
"""The `aud` claim that the API requires in the provider's tokens. Defaults to the client id."""
if bool(SCALABLE_OIDC_ISSUER) != bool(SCALABLE_OIDC_AUDIENCE):
    raise EnvError(
        "Set SCALABLE_OIDC_ISSUER together with SCALABLE_OIDC_CLIENT_ID or SCALABLE_OIDC_AUDIENCE."
    )
SCALABLE_OIDC_SCOPES = env.csv("SCALABLE_OIDC_SCOPES", "openid,profile,email")
"""The scopes that the console requests. Some providers send groups only for the scope `groups`."""
SCALABLE_OIDC_USER_CLAIM = env.str("SCALABLE_OIDC_USER_CLAIM", "sub")
"""The claim that identifies a user. It must be unique, and users must be unable to change it."""
SCALABLE_OIDC_GROUPS_CLAIM = env.str("SCALABLE_OIDC_GROUPS_CLAIM", "groups")
"""The claim that lists a user's groups. Dots select a nested claim, as in `realm_access.roles`."""
SCALABLE_OIDC_TLS_CA = env.file("SCALABLE_OIDC_TLS_CA")
"""The CA file for connecting to the provider."""
SCALABLE_SUPERUSER_ROLES = env.csv("SCALABLE_SUPERUSER_ROLES", "admin")
"""The superuser roles."""
SCALABLE_TLS_CA = env.file("SCALABLE_TLS_CA")
"""The CA file for connecting to nodes. The SDK, CLI and Spark also read it and the next two."""
SCALABLE_TLS_CERT = env.file("SCALABLE_TLS_CERT")
"""The client certificate file for connecting to nodes."""
SCALABLE_TLS_KEY = env.file("SCALABLE_TLS_KEY")
"""The key file of that certificate."""
SESSION_COOKIE_SECURE = CSRF_COOKIE_SECURE = env.bool("SCALABLE_SECURE_COOKIES", _is_encrypted)
"""Send cookies only over HTTPS. Enabled by default for an `https` node URL."""
SECURE_SSL_REDIRECT = env.bool("SCALABLE_REDIRECT_TO_HTTPS", _is_encrypted)
"""Redirect HTTP requests to HTTPS. Enabled by default for an `https` node URL."""
_use_hsts = _is_encrypted and _node.hostname != "localhost"
SECURE_HSTS_SECONDS = env.int(
    "SCALABLE_HSTS_SECONDS", 31_536_000 if _use_hsts else 0, validate=_NON_NEGATIVE_INT
)
"""The HSTS lifetime. The default is one year for an `https` node URL other than `localhost`, otherwise 0."""
SESSION_COOKIE_AGE = env.int("SCALABLE_SESSION_SECONDS", 12 * 3600, validate=_POSITIVE_INT)
"""The lifetime of a console login."""

# Limits

SCALABLE_REQUESTS_PER_SECOND = env.float("SCALABLE_REQUESTS_PER_SECOND", 1_000, validate=_NON_NEGATIVE)
"""The REST rate limit per role and node, with a two-second burst. Invalid tokens count per address. 0
disables it."""
SCALABLE_LOGIN_ATTEMPTS = env.int("SCALABLE_LOGIN_ATTEMPTS", 10, validate=_POSITIVE_INT)
"""Login attempts in five minutes for one username from one address."""
SCALABLE_LOGIN_ATTEMPTS_PER_ADDRESS = env.int(
    "SCALABLE_LOGIN_ATTEMPTS_PER_ADDRESS", 50, validate=_POSITIVE_INT
)
"""Login attempts in five minutes from one address."""
_tenant_limits = env.csv("SCALABLE_TENANT_LIMITS", "")
"""Other [default limits](docs/how-to/settings.md#limit-tenants-and-namespaces) for tenants, such as
`topics=500,connections=unlimited`. `unlimited` alone lifts them all."""
SCALABLE_TENANT_LIMITS = _parse_limits("SCALABLE_TENANT_LIMITS", _tenant_limits, limits.TENANT_DEFAULTS)
_namespace_limits = env.csv("SCALABLE_NAMESPACE_LIMITS", "")
"""The same for namespaces."""
SCALABLE_NAMESPACE_LIMITS = _parse_limits(
    "SCALABLE_NAMESPACE_LIMITS", _namespace_limits, limits.NAMESPACE_DEFAULTS
)
SCALABLE_MAX_SOCKETS = env.int("SCALABLE_MAX_SOCKETS", 50_000, validate=_POSITIVE_INT)
"""Open WebSockets per node. Each producer on a shared socket also counts as one."""
SCALABLE_MAX_SOCKETS_PER_ROLE = env.int("SCALABLE_MAX_SOCKETS_PER_ROLE", 20_000, validate=_POSITIVE_INT)
"""Open WebSockets per node for one role."""
SCALABLE_MAX_GRANTS = env.int("SCALABLE_MAX_GRANTS", 100_000, validate=_NON_NEGATIVE_INT)
"""Grants in the installation."""
SCALABLE_MAX_TOKENS = env.int("SCALABLE_MAX_TOKENS", 100_000, validate=_NON_NEGATIVE_INT)
"""Tokens in the installation. A token counts until 30 days after it expires."""
SCALABLE_MAX_FRAME_BYTES = env.int(
    "SCALABLE_MAX_FRAME_BYTES", 8 * MIB, validate=validate.Range(MIB // 16, 16 * MIB)
)
"""The largest WebSocket frame or request body. From 64 KiB to 16 MiB."""
SCALABLE_MAX_MESSAGE_BYTES = env.int("SCALABLE_MAX_MESSAGE_BYTES", 5 * MIB, validate=_POSITIVE_INT)
"""The largest message, including properties. At most 7 MiB and 7/8 of the frame limit."""
if (_limit := min(SCALABLE_MAX_FRAME_BYTES, MAX_BATCH_BYTES) * 7 // 8) < SCALABLE_MAX_MESSAGE_BYTES:
    raise EnvError(
        f"SCALABLE_MAX_MESSAGE_BYTES={SCALABLE_MAX_MESSAGE_BYTES} must be at most {_limit}. One eighth of"
        " SCALABLE_MAX_FRAME_BYTES and of a batch (8 MiB) is reserved for keys and headers."
    )
SCALABLE_HEADER_TIMEOUT_SECONDS = env.float("SCALABLE_HEADER_TIMEOUT_SECONDS", 30, validate=_POSITIVE)
"""Time to receive a request's headers."""
SCALABLE_KEEP_ALIVE_SECONDS = env.int("SCALABLE_KEEP_ALIVE_SECONDS", 75, validate=_POSITIVE_INT)
"""How long a node keeps an idle HTTP connection. It must exceed the idle timeout of your
[load balancer](docs/how-to/deployment.md#use-a-proxy-or-load-balancer)."""
SCALABLE_REQUEST_BODY_SECONDS = env.float("SCALABLE_REQUEST_BODY_SECONDS", 30, validate=_POSITIVE)
"""Time to receive a request's body. A body gets one more second per 8 KiB."""
SCALABLE_RESPONSE_TIMEOUT_SECONDS = env.float("SCALABLE_RESPONSE_TIMEOUT_SECONDS", 30, validate=_POSITIVE)
"""Disconnect a client that reads nothing for this long while more than 64 KiB is pending."""
SCALABLE_TAIL_CACHE_BYTES = env.int("SCALABLE_TAIL_CACHE_BYTES", 32 * 1024 * 1024, validate=_POSITIVE_INT)
"""Memory per node for batches that were just stored or read, which stream consumers get without a query."""
SCALABLE_SOCKET_SEND_SECONDS = env.float("SCALABLE_SOCKET_SEND_SECONDS", 10, validate=_POSITIVE)
"""The timeout of a WebSocket send that makes no progress."""
SCALABLE_EXECUTOR_THREADS = env.int("SCALABLE_EXECUTOR_THREADS", 8, validate=_POSITIVE_INT)
"""Database threads for WebSockets. Each keeps a connection."""
SCALABLE_REQUEST_CONNECTIONS = env.int("SCALABLE_REQUEST_CONNECTIONS", 8, validate=_POSITIVE_INT)
"""HTTP requests that run at once, each with a database connection."""
SCALABLE_TENANT_BUFFER_BYTES = env.int(
    "SCALABLE_TENANT_BUFFER_BYTES", 24 * MIB, validate=validate.Range(MIB, 2**40)
)
"""One tenant's [memory](docs/design/security.md#bounded-memory) per node for incoming frames and bodies. The
limits of its other buffers, of a role and of the node follow from it."""
SCALABLE_TENANT_TIME_FRACTION = env.float(
    "SCALABLE_TENANT_TIME_FRACTION", 0.25, validate=validate.Range(0.01, 1)
)
"""The part of a node's time that a busy tenant gets while a quiet one is publishing. 1 turns this
[CPU throttling](docs/design/security.md#cpu-throttling) off."""
_uses_pooler = env.bool("SCALABLE_TRANSACTION_POOLING", False)
"""`DATABASE_URL` points to a pooler such as
[PgBouncer](docs/how-to/deployment.md#connect-through-pgbouncer)."""
_prepares_statements = env.bool("SCALABLE_PREPARED_STATEMENTS", not _uses_pooler)
"""Prepare frequent statements. Enabled by default without a pooler. A pooler
[must support this](docs/how-to/deployment.md#connect-through-pgbouncer)."""
SCALABLE_DATABASE_SILENCE_SECONDS = env.float("SCALABLE_DATABASE_SILENCE_SECONDS", 10, validate=_POSITIVE)
"""Replace a database connection that is [silent](docs/design/failures.md#deadlines) for this long, unless the
server is working on its statement."""
_lock_timeout_ms = env.int("SCALABLE_LOCK_TIMEOUT_MS", 5_000, validate=_NON_NEGATIVE_INT)
"""PostgreSQL's `lock_timeout`."""
_idle_timeout_ms = env.int("SCALABLE_IDLE_TRANSACTION_TIMEOUT_MS", 10_000, validate=_NON_NEGATIVE_INT)
"""PostgreSQL's `idle_in_transaction_session_timeout`."""

# Nodes and operations

SCALABLE_NODE_HEARTBEAT_SECONDS = env.float("SCALABLE_NODE_HEARTBEAT_SECONDS", 2, validate=_POSITIVE)
"""The heartbeat interval. Must be less than the node timeout."""
SCALABLE_NODE_TIMEOUT_SECONDS = env.float("SCALABLE_NODE_TIMEOUT_SECONDS", 10, validate=_POSITIVE)
"""Time without a heartbeat before other nodes take over a node's topics."""
if SCALABLE_NODE_HEARTBEAT_SECONDS >= SCALABLE_NODE_TIMEOUT_SECONDS:
    raise EnvError(
        f"SCALABLE_NODE_HEARTBEAT_SECONDS={SCALABLE_NODE_HEARTBEAT_SECONDS:g} must be less than"
        f" SCALABLE_NODE_TIMEOUT_SECONDS={SCALABLE_NODE_TIMEOUT_SECONDS:g}."
    )
SCALABLE_OPERATION_LEASE_SECONDS = env.float("SCALABLE_OPERATION_LEASE_SECONDS", 30, validate=_POSITIVE)
"""Time before another worker takes over a stalled operation."""
SCALABLE_OPERATION_WAIT_SECONDS = env.float("SCALABLE_OPERATION_WAIT_SECONDS", 30, validate=_NON_NEGATIVE)
"""How long a request waits for its operation before it returns 202."""
SCALABLE_AUDIT_RETENTION_DAYS = env.int(
    "SCALABLE_AUDIT_RETENTION_DAYS", 365, validate=validate.Range(0, 36_600)
)
"""How long audit events are kept. Values below 30 count as 30."""

# Topics and consumers

SCALABLE_AUTO_CREATE_TOPICS = env.bool("SCALABLE_AUTO_CREATE_TOPICS", False)
"""Create a missing topic for a client. Only a new client can create a
[deleted](docs/reference/rest.md#deletion) one."""
SCALABLE_AUTO_MOVE_TOPICS = env.bool("SCALABLE_AUTO_MOVE_TOPICS", True)
"""[Move topics](docs/design/controller.md#moving-topics) to a new or restarted node, and away from a
saturated one."""
SCALABLE_RETENTION_SECONDS = env.int(
    "SCALABLE_RETENTION_SECONDS", 86_400, validate=validate.Range(0, _MAX_SECONDS)
)
"""The default [retention](docs/reference/rest.md#retention)."""
SCALABLE_DATABASE_VOLUME = env.str("SCALABLE_DATABASE_VOLUME", "")
"""The PostgreSQL data directory, for [disk protection](docs/how-to/settings.md#when-the-disk-is-nearly-full).
`./run` sets it for the embedded server."""
SCALABLE_DATABASE_BUDGET_BYTES = env.int("SCALABLE_DATABASE_BUDGET_BYTES", 0, validate=_BYTES)
"""The size that the database may reach, for the
[capacity report](docs/reference/capacity-report.md#resources). It applies without `SCALABLE_DATABASE_VOLUME`,
and rejects no writes. 0 means no budget."""
SCALABLE_WAL_BUDGET_BYTES_PER_SECOND = env.int("SCALABLE_WAL_BUDGET_BYTES_PER_SECOND", 0, validate=_BYTES)
"""The rate of write-ahead log that PostgreSQL can sustain, for the
[capacity report](docs/reference/capacity-report.md#resources). It rejects no writes. 0 means no budget."""
SCALABLE_MAX_OPEN_TRANSACTIONS = env.int("SCALABLE_MAX_OPEN_TRANSACTIONS", 1_000, validate=_POSITIVE_INT)
"""Open [transactions](docs/reference/transactions.md) per role."""
SCALABLE_TRANSACTION_MAX_TIMEOUT_SECONDS = env.int(
    "SCALABLE_TRANSACTION_MAX_TIMEOUT_SECONDS", 10_800, validate=_POSITIVE_INT
)
"""The longest timeout that a transaction may request. It can block consumers for this long.
Flink's sink requests three hours by default."""
SCALABLE_TRANSACTION_RETENTION_SECONDS = env.int(
    "SCALABLE_TRANSACTION_RETENTION_SECONDS", 900, validate=_POSITIVE_INT
)
"""How long the server keeps a transaction's outcome for retries."""
SCALABLE_NAMED_PRODUCER_EXPIRY_SECONDS = env.int(
    "SCALABLE_NAMED_PRODUCER_EXPIRY_SECONDS", 604_800, validate=_POSITIVE_INT
)
"""How long a named producer's deduplication state outlives its last message."""
SCALABLE_UNNAMED_PRODUCER_EXPIRY_SECONDS = env.int(
    "SCALABLE_UNNAMED_PRODUCER_EXPIRY_SECONDS", 21_600, validate=_POSITIVE_INT
)
"""The same for an unnamed producer that did not close cleanly."""
SCALABLE_SESSION_GRACE_SECONDS = env.float("SCALABLE_SESSION_GRACE_SECONDS", 60, validate=_NON_NEGATIVE)
"""How long a disconnected consumer keeps its segments."""
SCALABLE_QUEUE_ACK_TIMEOUT_SECONDS = env.float("SCALABLE_QUEUE_ACK_TIMEOUT_SECONDS", 30, validate=_POSITIVE)
"""The default time before an unacknowledged queue message is redelivered."""
SCALABLE_ENTRY_BUCKET_BUDGET = env.int("SCALABLE_ENTRY_BUCKET_BUDGET", 4, validate=_POSITIVE_INT)
"""Entry buckets to divide among a new topic's segments."""
SCALABLE_ENTRY_BUCKET_MAX_PER_SEGMENT = env.int(
    "SCALABLE_ENTRY_BUCKET_MAX_PER_SEGMENT", 1_024, validate=_POSITIVE_INT
)
"""The maximum entry buckets of one segment."""

# Autoscaling and monitoring

SCALABLE_POLICY_DEFAULTS = _read_broker_settings(policy_defaults)
SCALABLE_LOAD_CHANGE_THRESHOLD = _read_broker_settings(change_threshold)
_utc_offset = env.str("SCALABLE_UTC_OFFSET", "+00:00")
"""The time zone of the days in the load history and its [reports](docs/how-to/spark-jobs.md). Also set it for
the load reporter."""
try:
    SCALABLE_HISTORY_ZONE = history_zone({UTC_OFFSET: _utc_offset})
except ValueError as error:
    raise EnvError(str(error)) from None
SCALABLE_METRICS_TOPICS = env.int("SCALABLE_METRICS_TOPICS", 50, validate=_NON_NEGATIVE_INT)
"""The number of topics that get their own [metric series](docs/reference/metrics.md)."""
SCALABLE_METRICS_SEGMENTS = env.int("SCALABLE_METRICS_SEGMENTS", 1_000, validate=_NON_NEGATIVE_INT)
"""The number of segments that get their own metric series."""
SCALABLE_METRICS_CACHE_SECONDS = env.float("SCALABLE_METRICS_CACHE_SECONDS", 10, validate=_NON_NEGATIVE)
"""The minimum time for which a node caches cluster-wide metrics."""
SCALABLE_PREVIOUS_FAILURE = env.str("SCALABLE_PREVIOUS_FAILURE", "")
"""Why the process was [restarted](docs/how-to/cluster-health.md#find-restarted-processes). Only a supervisor
sets this, for one start."""
_LOG_LEVELS = ("debug", "info", "warning", "error", "critical")
_log_level = env.choice("SCALABLE_LOG_LEVEL", "info", _LOG_LEVELS)
"""`debug`, `info`, `warning`, `error` or `critical`."""
_log_format = env.choice("SCALABLE_LOG_FORMAT", "line", ("line", "json"))
"""`line` or `json`."""

# Apache Pulsar

PULSAR_URL = env.str("PULSAR_URL", "", validate=validate_pulsar_url)
"""The cluster's service URL, as `pulsar://host:6650` or `pulsar+ssl://host:6651`. Separate several hosts with
commas."""
PULSAR_ADMIN_URL = env.str("PULSAR_ADMIN_URL", "", validate=validate_node_url).rstrip("/")
"""The same cluster's HTTP address, such as `https://host:8443`. Set both URLs or neither."""
if bool(PULSAR_URL) != bool(PULSAR_ADMIN_URL):
    raise EnvError("Set both PULSAR_URL and PULSAR_ADMIN_URL, or neither.")
PULSAR_TOKEN = env.secret("PULSAR_TOKEN")
"""A token for both URLs."""
PULSAR_TLS_CA = env.file("PULSAR_TLS_CA")
"""The CA file for both URLs. Host names are always verified."""
PULSAR_TLS_CERT = env.file("PULSAR_TLS_CERT")
"""The client certificate file for both URLs."""
PULSAR_TLS_KEY = env.file("PULSAR_TLS_KEY")
"""The key file of that certificate."""
PULSAR_BROKER_HOSTS = env.csv("PULSAR_BROKER_HOSTS", "")
"""Hosts to which any Pulsar cluster may redirect admin requests and lookups, besides the brokers that it
lists. `.example.com` also matches its subdomains."""
SCALABLE_ATTACHED_POLL_SECONDS = env.float(
    "SCALABLE_ATTACHED_POLL_SECONDS", 10, validate=validate.Range(1, 30)
)
"""The interval between polls of an [attached cluster](docs/how-to/attach-pulsar.md), from 1 to 30."""
SCALABLE_STORAGE_BACKEND = env.choice("SCALABLE_STORAGE_BACKEND", "postgres", ("postgres", "pulsar"))
"""The [storage backend](docs/how-to/pulsar-storage.md) of topics without a storage policy: `postgres` or
`pulsar`."""
if SCALABLE_STORAGE_BACKEND == "pulsar" and not PULSAR_URL:
    raise EnvError("SCALABLE_STORAGE_BACKEND=pulsar requires PULSAR_URL and PULSAR_ADMIN_URL.")
SCALABLE_PULSAR_NAMESPACE = env.str(
    "SCALABLE_PULSAR_NAMESPACE",
    "scalable/segments",
    validate=validate.Regexp(
        r"\w[\w.-]*/\w[\w.-]*\Z", re.ASCII, error="Must have the form tenant/namespace."
    ),
)
"""The Pulsar namespace for the segments' topics. No other application may use it."""
SCALABLE_PULSAR_INLINE_BYTES = env.int("SCALABLE_PULSAR_INLINE_BYTES", 4_096, validate=_NON_NEGATIVE_INT)
"""Smaller batches stay in PostgreSQL."""
SCALABLE_PULSAR_TIMEOUT_SECONDS = env.int(
    "SCALABLE_PULSAR_TIMEOUT_SECONDS", 10, validate=validate.Range(1, 600)
)
"""How long a write or read waits for Pulsar."""
SCALABLE_PULSAR_CACHE_BYTES = env.int(
    "SCALABLE_PULSAR_CACHE_BYTES", 64 * MIB, validate=validate.Range(16 * MIB, 2**40)
)
"""Each process's cache of Pulsar entries. The minimum is 16 MiB."""
SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS = env.int(
    "SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS", 172_800, validate=_NON_NEGATIVE_INT
)
"""How long Pulsar keeps deleted messages. It must exceed the age of any database backup that you restore."""

# Internal

# Tests and benchmarks change these in the processes that they start. The reference omits them.
SCALABLE_PUBSUB_ENABLED = env.bool("SCALABLE_PUBSUB_ENABLED", True)
"""Send notifications through Redis. If disabled, nodes rely on polling."""
SCALABLE_WATCH_RESYNC_SECONDS = env.float("SCALABLE_WATCH_RESYNC_SECONDS", 4, validate=_POSITIVE)
"""The polling interval that makes up for missed notifications."""
SCALABLE_ACCESS_RESYNC_SECONDS = env.float("SCALABLE_ACCESS_RESYNC_SECONDS", 2, validate=_POSITIVE)
"""The maximum delay before a revocation reaches every node."""
SCALABLE_OPERATION_SWEEP_SECONDS = env.float("SCALABLE_OPERATION_SWEEP_SECONDS", 5, validate=_POSITIVE)
"""The interval between checks for stalled operations."""
SCALABLE_RETENTION_SWEEP_SECONDS = env.float("SCALABLE_RETENTION_SWEEP_SECONDS", 30, validate=_POSITIVE)
"""The interval between retention checks. Idle topics back off to 16 times this value."""
SCALABLE_AUTOSCALE_TICK_SECONDS = env.float("SCALABLE_AUTOSCALE_TICK_SECONDS", 1, validate=_POSITIVE)
"""The interval between autoscaler runs."""
SCALABLE_REPLICATION_LEASE_SECONDS = env.float("SCALABLE_REPLICATION_LEASE_SECONDS", 10, validate=_POSITIVE)
"""Time before another replicator takes over the links of a stalled one."""
SCALABLE_SOCKET_HELLO_SECONDS = env.float("SCALABLE_SOCKET_HELLO_SECONDS", 10, validate=_POSITIVE)
"""Time to receive a WebSocket's hello frame."""
SCALABLE_BINARY_OVERDUE_SECONDS = env.float("SCALABLE_BINARY_OVERDUE_SECONDS", 60, validate=_POSITIVE)
"""The interval between checks for a Pulsar consumer that holds up its subscription."""
SCALABLE_WATCH_QUEUE_FRAMES = env.int("SCALABLE_WATCH_QUEUE_FRAMES", 64, validate=_POSITIVE_INT)
"""Frames buffered for a slow watcher."""
SCALABLE_PRODUCE_PERMITS = env.int("SCALABLE_PRODUCE_PERMITS", 256, validate=_POSITIVE_INT)
"""Unacknowledged batches per producer and node."""
SCALABLE_CONSUME_MAX_PERMITS = env.int("SCALABLE_CONSUME_MAX_PERMITS", 10_000, validate=_POSITIVE_INT)
"""The maximum permits of a consumer for one segment."""

# Django

DEBUG = False
# A proxy removes this prefix from requests, and Django adds it to the URLs that it generates.
FORCE_SCRIPT_NAME = _node.path or None
ALLOWED_HOSTS = [*_allowed_hosts, _node.hostname or ""]
ROOT_URLCONF = "scalable.urls"
ASGI_APPLICATION = "scalable.asgi.application"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "unfold.apps.BasicAppConfig",  # Must precede the admin, whose templates it overrides.
    "django.contrib.admin.apps.SimpleAdminConfig",  # scalable.admin defines the site.
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.postgres",
    "django_cotton",
    "lucide",
    "channels",
    "corsheaders",
    "rest_framework",
    "drf_spectacular",
    "scalable",
    "tasks",
    "webui",
    "django.contrib.staticfiles",  # Must follow scalable, which replaces its runserver.
]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "corsheaders.middleware.CorsMiddleware",
    "scalable.api.middleware.compression.CompressionMiddleware",
    "webui.assets.StaticFilesMiddleware",
    "django.middleware.csp.ContentSecurityPolicyMiddleware",
    "scalable.api.middleware.security.SecurityHeadersMiddleware",
    "scalable.api.middleware.security.RequireHostMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "scalable.api.middleware.login_throttle.LoginThrottleMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "scalable.api.middleware.page_permissions.PagePermissionMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
                "webui.context.installation",
            ],
        },
    },
]

# Executor threads keep their connections, so request threads need additional ones. Without DATABASE_URL there
# is no pool, because it would make development tools wait for a database.
_RESERVED_THREADS = 3  # See VITAL_ALLOCATIONS in scalable/node/runtime.py.
_pool_size = SCALABLE_EXECUTOR_THREADS + SCALABLE_REQUEST_CONNECTIONS + _RESERVED_THREADS
DATABASES = {
    "default": _database(
        _database_url or "postgresql://127.0.0.1/scalable", pool_size=_pool_size if _database_url else 0
    ),
}

LANGUAGE_CODE = "en"
TIME_ZONE = "UTC"
USE_TZ = True
USE_I18N = False

STATIC_URL = f"{_node.path}/static/"
STORAGES = {"staticfiles": {"BACKEND": "webui.assets.FingerprintStorage"}}
WHITENOISE_USE_FINDERS = True
WHITENOISE_MAX_AGE = 60
WHITENOISE_MIMETYPES = {"speculation_rules.json": "application/speculationrules+json"}

_ADMIN_TONES = {"red": "danger", "orange": "warning", "green": "success", "blue": "info", "purple": "primary"}
UNFOLD = {
    "SITE_TITLE": " · ".join(filter(None, ["Scalable Topics", SCALABLE_INSTALLATION_NAME])),
    "ENVIRONMENT": SCALABLE_INSTALLATION_NAME
    and [SCALABLE_INSTALLATION_NAME, _ADMIN_TONES.get(SCALABLE_INSTALLATION_COLOR, "")],
    "SITE_HEADER": "Scalable Topics",
    "SITE_SUBHEADER": "Django admin",
    "SITE_URL": f"{_node.path}/",
    "SITE_ICON": f"{STATIC_URL}webui/icon.svg",
    "SITE_FAVICONS": [{"rel": "icon", "href": f"{STATIC_URL}webui/icon.svg"}],
    "STYLES": [f"{STATIC_URL}webui/css/django_admin.css"],
    "SCRIPTS": [f"{STATIC_URL}webui/js/shell/django_admin.js"],
    "SIDEBAR": {"navigation": "scalable.admin.navigation.sidebar", "dark": True},
    # This replaces the link to Django's password form.
    "ACCOUNT": {"navigation": [{"title": "Users and access", "link": f"{_node.path}/access"}]},
}

LOGIN_URL = f"{_node.path}/login"
LOGIN_REDIRECT_URL = f"{_node.path}/"
LOGOUT_REDIRECT_URL = f"{_node.path}/login"
AUTHENTICATION_BACKENDS = [
    "django.contrib.auth.backends.ModelBackend",
    "scalable.api.core.login_links.LoginLinkBackend",
    *(["scalable.api.core.single_sign_on.ProviderBackend"] if SCALABLE_OIDC_CLIENT_ID else []),
]
AUTH_PASSWORD_VALIDATORS = [
    {"NAME": "django.contrib.auth.password_validation.MinimumLengthValidator", "OPTIONS": {"min_length": 12}},
    {"NAME": "django.contrib.auth.password_validation.CommonPasswordValidator"},
]

SESSION_ENGINE = "scalable.api.core.sessions"
# Browsers share cookies across ports, so each instance on a host needs its own cookie name.
SESSION_COOKIE_NAME = f"scalable_session_{_node.port or _node.scheme}"
SESSION_COOKIE_PATH = CSRF_COOKIE_PATH = f"{_node.path}/"
MESSAGE_STORAGE = "django.contrib.messages.storage.session.SessionStorage"  # Its cookie would have no path.
SESSION_COOKIE_HTTPONLY = True
SESSION_COOKIE_SAMESITE = "Lax"
CSRF_COOKIE_SAMESITE = "Lax"
CSRF_TRUSTED_ORIGINS = [
    f"{_node.scheme}://{_node.netloc}",
    *_trusted_origins,
]
# Pages on these origins must use a token. CORS_ALLOW_CREDENTIALS stays off, so the session is not shared.
CORS_ALLOW_ALL_ORIGINS = "*" in _cors_origins
CORS_ALLOWED_ORIGINS = [origin.rstrip("/").lower() for origin in _cors_origins if origin != "*"]
CORS_URLS_REGEX = r"^/(admin/v2/|openapi\.json$)"
CORS_ALLOW_HEADERS = [
    "Authorization",
    "Content-Type",
    "Idempotency-Key",
    "X-Scalable-If-Unchanged",
    "If-None-Match",
    "Prefer",
    "X-Request-Id",
]
CORS_EXPOSE_HEADERS = ["*"]
CORS_PREFLIGHT_MAX_AGE = 600
SECURE_REFERRER_POLICY = "same-origin"
# Probes and Prometheus bypass the TLS proxy.
SECURE_REDIRECT_EXEMPT = ["^" + re.escape(f"{_node.path}/"[1:]) + "(livez|readyz|metrics)$"]
# HSTS for subdomains and HSTS preloading are decisions for the domain's owner.
SILENCED_SYSTEM_CHECKS = ["security.W005", "security.W021"]
X_FRAME_OPTIONS = "DENY"
SECURE_CSP: dict[str, list[str]] = {
    "default-src": [CSP.NONE],
    "script-src": [CSP.SELF],
    "style-src": [CSP.SELF],
    "img-src": [CSP.SELF, "data:"],
    "font-src": [CSP.SELF],
    "connect-src": [CSP.SELF],
    "frame-ancestors": [CSP.NONE],
    "base-uri": [CSP.NONE],
    "form-action": [CSP.SELF],
}
DATA_UPLOAD_MAX_MEMORY_SIZE = SCALABLE_MAX_FRAME_BYTES

# REST

REST_FRAMEWORK = {
    "DEFAULT_AUTHENTICATION_CLASSES": [
        "scalable.api.core.authentication.BearerAuthentication",
        "rest_framework.authentication.SessionAuthentication",
    ],
    "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
    "DEFAULT_RENDERER_CLASSES": ["scalable.api.core.rendering.FastJsonRenderer"],
    "DEFAULT_PARSER_CLASSES": ["rest_framework.parsers.JSONParser"],
    "DEFAULT_SCHEMA_CLASS": "drf_spectacular.openapi.AutoSchema",
    "EXCEPTION_HANDLER": "scalable.api.core.errors.exception_handler",
}
REST_TAGS = (
    "Topics",
    "Split and merge",
    "Autoscaler",
    "Subscriptions",
    "Messages",
    "Schemas",
    "Transactions",
    "Migrations",
    "Replication",
    "Load",
    "Problems",
    "Nodes",
    "Jobs",
    "Webhooks",
    "Tenants and namespaces",
    "Configuration",
    "Attached Pulsar clusters",
    "Access",
    "Segments (system)",
    "Pulsar tools",
    "Between peers",
)
SPECTACULAR_SETTINGS = {
    "TITLE": "Scalable Topics",
    "DESCRIPTION": "Manage topics whose segments split and merge while producers and consumers run."
    " Methods that are not listed for a path return 405 with an Allow header.",
    "VERSION": "2",
    "OAS_VERSION": "3.1.0",  # msgspec writes JSON Schema 2020-12, which OpenAPI 3.0 does not allow.
    "SERVERS": [{"url": _node.path}] if _node.path else [],
    "TAGS": [{"name": name} for name in REST_TAGS],
    "SERVE_INCLUDE_SCHEMA": False,
    "ENABLE_DJANGO_DEPLOY_CHECK": False,  # The schema is static and covered by tests.
    # This replaces the default hook, which would rename shared enums.
    "POSTPROCESSING_HOOKS": ["scalable.api.rest.openapi_types.add_types"],
}

_valkey = ValkeyUrl.parse(SCALABLE_REDIS_URL)
# Each node subscribes once for all its watchers (scalable.node.channel_layer). There is no "default" layer,
# because Channels would subscribe every socket to it and reject connections while Redis is down.
CHANNEL_LAYERS = {
    "topology": {
        "BACKEND": "channels_redis.pubsub.RedisPubSubChannelLayer",
        "CONFIG": {"hosts": [_valkey.channels_host()], "prefix": f"{SCALABLE_REDIS_PREFIX}channels:"},
    }
}

# Celery. The database holds the state of all work, so task results are not stored.
# Late acknowledgement redelivers a task if its worker dies.

_broker = _valkey.celery_settings(
    global_keyprefix=f"{SCALABLE_REDIS_PREFIX}celery:",
    visibility_timeout=300,  # Seconds before a dead worker's task is redelivered.
    socket_connect_timeout=5,
    socket_timeout=5,
    socket_keepalive=True,
    health_check_interval=5,  # Also limits a worker's blocking read, which has no socket timeout.
)
CELERY_BROKER_URL = _broker["broker_url"]
CELERY_BROKER_USE_SSL = _broker["broker_use_ssl"]
CELERY_BROKER_TRANSPORT_OPTIONS = _broker["broker_transport_options"]
CELERY_BROKER_CONNECTION_RETRY_ON_STARTUP = True
CELERY_BROKER_CONNECTION_MAX_RETRIES = None  # Reconnect indefinitely.
CELERY_BROKER_CHANNEL_ERROR_RETRY = True  # Otherwise a worker exits when its server becomes a replica.
CELERY_TASK_DEFAULT_QUEUE = "scalable"
CELERY_TASK_ACKS_LATE = True
CELERY_TASK_REJECT_ON_WORKER_LOST = True
CELERY_TASK_IGNORE_RESULT = True
CELERY_TASK_PUBLISH_RETRY_POLICY = {
    "max_retries": 2,
    "interval_start": 0,
    "interval_step": 0.2,
    "interval_max": 0.5,
}
CELERY_WORKER_PREFETCH_MULTIPLIER = 1
CELERY_WORKER_HIJACK_ROOT_LOGGER = False
# A thread cannot be cancelled. The task runs on, and leases make its redelivery harmless.
CELERY_WORKER_CANCEL_LONG_RUNNING_TASKS_ON_CONNECTION_LOSS = False
CELERY_RESULT_BACKEND = None
CELERY_TIMEZONE = TIME_ZONE

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "filters": {
        "context": {"()": "scalable.utils.log_context.LogContextFilter"},
        "client_errors": {"()": "scalable.utils.log_context.ClientErrorFilter"},
        "without_query": {"()": "scalable.utils.log_context.StripQueryFilter"},
        "library_debug": {"()": "scalable.utils.log_context.LibraryDebugFilter"},
    },
    "formatters": {
        "line": {"format": "%(asctime)s %(levelname)s %(name)s: %(message)s%(about)s"},
        "json": {
            "()": "pythonjsonlogger.json.JsonFormatter",
            "fmt": "%(asctime)s %(levelname)s %(name)s %(message)s %(request_id)s %(operation_id)s %(actor)s",
        },
    },
    "handlers": {
        "console": {
            "class": "logging.StreamHandler",
            "formatter": _log_format,
            "filters": ["library_debug", "context", "client_errors"],
        }
    },
    "root": {"handlers": ["console"], "level": _log_level.upper()},
    "loggers": {
        # These would log every run of a periodic task.
        **{name: {"level": "WARNING"} for name in ("celery.worker.strategy", "celery.app.trace")},
        # These would log the URLs of webhooks, which are credentials.
        **{name: {"level": "WARNING"} for name in ("httpx", "httpcore")},
        # Any client can trigger this, and the access log already has the request.
        "django.security.DisallowedHost": {"level": "CRITICAL"},
        "uvicorn": {"handlers": [], "propagate": True},  # Use our log format.
        "uvicorn.error": {"filters": ["without_query"]},
        # scalable.access replaces this log. Configuring "uvicorn" above would enable it again.
        "uvicorn.access": {"handlers": [], "propagate": False, "filters": ["without_query"]},
    },
}

# This must come last, after every setting has been read.
SCALABLE_SETTING_WARNINGS = env.find_unknown(os.environ, POLICY_PREFIX, {*SETTINGS, CHANGE_THRESHOLD_SETTING})
SCALABLE_SETTING_WARNINGS += env.warnings
if 0 < len(SCALABLE_TOKEN_SECRET_FALLBACK.encode()) < _MIN_SECRET_BYTES:
    SCALABLE_SETTING_WARNINGS.append(
        f"SCALABLE_TOKEN_SECRET_FALLBACK is shorter than {_MIN_SECRET_BYTES} bytes and could be guessed. "
        "Replace the tokens that it signed, and then remove it."
    )
