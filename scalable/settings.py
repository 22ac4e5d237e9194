"""Django settings. This is the only server module that reads the environment.

Every setting has a default, so that mypy and `makemigrations` can load the module without any
configuration. See docs/reference/settings.md.
"""

import os
import re
import secrets
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

from csp.constants import NONE, SELF
from environs import EnvError, validate

from scalable.domain.autoscale.policy import CHANGE_THRESHOLD, SETTINGS, change_threshold, policy_defaults
from scalable.domain.autoscale.policy import PREFIX as POLICY_PREFIX
from scalable.domain.errors import MalformedPolicy, PolicyInvalid
from scalable.domain.jobs import UTC_OFFSET, history_zone
from scalable.utils.env import (
    SettingsEnv,
    parse_database_url,
    read_libpq_defaults,
    url_scheme,
    validate_cors_origins,
    validate_database_url,
    validate_networks,
    validate_node_url,
    validate_origins,
    validate_pulsar_url,
)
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

# With the default TCP settings, detecting a dead database host takes about 15 minutes.
TCP_KEEPALIVE_OPTIONS = {
    "keepalives_idle": 5,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}
_USES_POOLER = env.bool("SCALABLE_TRANSACTION_POOLING", False)


def _database(url: str, *, pool_size: int) -> dict[str, Any]:
    parameters = parse_database_url(url)
    # An explicit value hides the one in PGOPTIONS or the service file, so include that.
    effective = read_libpq_defaults(parameters.get("service")) | parameters
    session_options = effective.get("options", "")
    # A stalled process that holds a lock or an open transaction must not block a takeover.
    lock_ms = env.int("SCALABLE_LOCK_TIMEOUT_MS", 5_000, validate=_NON_NEGATIVE_INT)
    idle_ms = env.int("SCALABLE_IDLE_TRANSACTION_TIMEOUT_MS", 10_000, validate=_NON_NEGATIVE_INT)
    timeouts_ms = {"lock_timeout": lock_ms, "idle_in_transaction_session_timeout": idle_ms}
    if any(name in session_options.lower().replace("-", "_") for name in timeouts_ms):
        raise EnvError(
            f"The options of DATABASE_URL must not set {' or '.join(timeouts_ms)}."
            " Set SCALABLE_LOCK_TIMEOUT_MS or SCALABLE_IDLE_TRANSACTION_TIMEOUT_MS instead."
        )
    keys = {"HOST": "host", "PORT": "port", "USER": "user", "PASSWORD": "password", "NAME": "dbname"}
    config = {key: parameters.pop(name, "") for key, name in keys.items()}
    defaults = {**TCP_KEEPALIVE_OPTIONS, "connect_timeout": 5, "application_name": "scalable"}
    options: dict[str, Any] = {name: effective.get(name, value) for name, value in defaults.items()}
    options |= parameters
    # The ORM binds parameters on the client, so its queries are never prepared.
    options["prepare_threshold"] = 5 if env.bool("SCALABLE_PREPARED_STATEMENTS", not _USES_POOLER) else None
    if not _USES_POOLER:  # A pooler sets the timeouts itself, and the engine checks them.
        timeout_options = " ".join(f"-c {name}={value}" for name, value in timeouts_ms.items())
        options["options"] = " ".join(filter(None, [timeout_options, session_options]))
    if pool_size:
        options["pool"] = {"min_size": 1, "max_size": pool_size, "max_idle": 60}
    return {
        **config,
        "ENGINE": "scalable.metadata.engine",
        "NAME": effective.get("dbname") or effective.get("user", ""),
        "CONN_HEALTH_CHECKS": True,
        "DISABLE_SERVER_SIDE_CURSORS": _USES_POOLER,  # Each transaction may run in another session.
        "OPTIONS": options,
        "TIMEOUTS_MS": timeouts_ms,
    }


def _read_broker_settings(read: Callable[[Mapping[str, str]], T]) -> T:
    """Read the broker settings of PIP-483, and name the offending variables in any error."""
    try:
        return read(os.environ)
    except (MalformedPolicy, PolicyInvalid) as error:
        names = [name for name in (*SETTINGS, CHANGE_THRESHOLD) if os.environ.get(name)]
        if isinstance(error, MalformedPolicy):
            names = [name for name in names if error.field in {name, SETTINGS.get(name)}]
        raise EnvError(f"Invalid {', '.join(names)}: {error}") from None


# Scalable Topics

SCALABLE_DATA_DIR = Path(env.str("SCALABLE_DATA_DIR", str(BASE_DIR / ".data")))
SCALABLE_NODE_URL = env.str("SCALABLE_NODE_URL", "http://127.0.0.1:8080", validate=validate_node_url).rstrip(
    "/"
)
_token_secret = env.secret("SCALABLE_TOKEN_SECRET")
SCALABLE_TOKEN_SECRET = _token_secret or secrets.token_urlsafe(48)
SCALABLE_TOKEN_SECRET_CONFIGURED = bool(_token_secret)
SCALABLE_TLS_CA = env.file("SCALABLE_TLS_CA")
SCALABLE_TLS_CERT = env.file("SCALABLE_TLS_CERT")
SCALABLE_TLS_KEY = env.file("SCALABLE_TLS_KEY")
_database_url = env.str("DATABASE_URL", "", validate=validate_database_url)
SCALABLE_DATABASE_CONFIGURED = bool(_database_url)
SCALABLE_DATABASE_SILENCE_SECONDS = env.float("SCALABLE_DATABASE_SILENCE_SECONDS", 10, validate=_POSITIVE)
SCALABLE_TOKEN_PUBLIC_KEY = env.public_key("SCALABLE_TOKEN_PUBLIC_KEY")
SCALABLE_BEHIND_PROXY = env.bool("SCALABLE_BEHIND_PROXY", False)
SCALABLE_PROXY_ADDRESSES = env.csv("SCALABLE_PROXY_ADDRESSES", "127.0.0.1,::1", validate=validate_networks)
SCALABLE_SUPERUSER_ROLES = env.csv("SCALABLE_SUPERUSER_ROLES", "admin")
SCALABLE_ACCESS_RESYNC_SECONDS = env.float("SCALABLE_ACCESS_RESYNC_SECONDS", 2, validate=_POSITIVE)
SCALABLE_LOGIN_ATTEMPTS = env.int("SCALABLE_LOGIN_ATTEMPTS", 10, validate=_POSITIVE_INT)
SCALABLE_LOGIN_ATTEMPTS_PER_ADDRESS = env.int(
    "SCALABLE_LOGIN_ATTEMPTS_PER_ADDRESS", 50, validate=_POSITIVE_INT
)
SCALABLE_LOGIN_WINDOW_SECONDS = env.int("SCALABLE_LOGIN_WINDOW_SECONDS", 300, validate=_POSITIVE_INT)
SCALABLE_REQUESTS_PER_SECOND = env.float("SCALABLE_REQUESTS_PER_SECOND", 1_000, validate=_NON_NEGATIVE)
SCALABLE_MAX_SOCKETS = env.int("SCALABLE_MAX_SOCKETS", 50_000, validate=_POSITIVE_INT)
SCALABLE_MAX_SOCKETS_PER_ROLE = env.int("SCALABLE_MAX_SOCKETS_PER_ROLE", 20_000, validate=_POSITIVE_INT)
SCALABLE_MAX_GRANTS = env.int("SCALABLE_MAX_GRANTS", 100_000, validate=_NON_NEGATIVE_INT)
SCALABLE_MAX_TOKENS = env.int("SCALABLE_MAX_TOKENS", 100_000, validate=_NON_NEGATIVE_INT)
SCALABLE_TOPICS_ENABLED = env.bool("SCALABLE_TOPICS_ENABLED", env.bool("scalableTopicEnabled", True))
SCALABLE_READ_ONLY = env.bool("SCALABLE_READ_ONLY", False)
SCALABLE_AUDIT_RETENTION_DAYS = env.int(
    "SCALABLE_AUDIT_RETENTION_DAYS", 365, validate=validate.Range(0, 36_600)
)
SCALABLE_NODE_HEARTBEAT_SECONDS = env.float("SCALABLE_NODE_HEARTBEAT_SECONDS", 2, validate=_POSITIVE)
SCALABLE_NODE_TIMEOUT_SECONDS = env.float("SCALABLE_NODE_TIMEOUT_SECONDS", 10, validate=_POSITIVE)
if SCALABLE_NODE_HEARTBEAT_SECONDS >= SCALABLE_NODE_TIMEOUT_SECONDS:
    raise EnvError(
        f"SCALABLE_NODE_HEARTBEAT_SECONDS={SCALABLE_NODE_HEARTBEAT_SECONDS:g} must be less than"
        f" SCALABLE_NODE_TIMEOUT_SECONDS={SCALABLE_NODE_TIMEOUT_SECONDS:g}."
    )
SCALABLE_PREVIOUS_FAILURE = env.str("SCALABLE_PREVIOUS_FAILURE", "")
SCALABLE_REPLICATION_LEASE_SECONDS = env.float("SCALABLE_REPLICATION_LEASE_SECONDS", 10, validate=_POSITIVE)
SCALABLE_OPERATION_LEASE_SECONDS = env.float("SCALABLE_OPERATION_LEASE_SECONDS", 30, validate=_POSITIVE)
SCALABLE_OPERATION_SWEEP_SECONDS = env.float("SCALABLE_OPERATION_SWEEP_SECONDS", 5, validate=_POSITIVE)
SCALABLE_OPERATION_WAIT_SECONDS = env.float("SCALABLE_OPERATION_WAIT_SECONDS", 30, validate=_NON_NEGATIVE)
SCALABLE_NAMED_PRODUCER_EXPIRY_SECONDS = env.int(
    "SCALABLE_NAMED_PRODUCER_EXPIRY_SECONDS", 604_800, validate=_POSITIVE_INT
)
SCALABLE_UNNAMED_PRODUCER_EXPIRY_SECONDS = env.int(
    "SCALABLE_UNNAMED_PRODUCER_EXPIRY_SECONDS", 21_600, validate=_POSITIVE_INT
)
SCALABLE_MAX_OPEN_TRANSACTIONS = env.int("SCALABLE_MAX_OPEN_TRANSACTIONS", 1_000, validate=_POSITIVE_INT)
SCALABLE_TRANSACTION_MAX_TIMEOUT_SECONDS = env.int(
    "SCALABLE_TRANSACTION_MAX_TIMEOUT_SECONDS", 900, validate=_POSITIVE_INT
)
SCALABLE_TRANSACTION_RETENTION_SECONDS = env.int(
    "SCALABLE_TRANSACTION_RETENTION_SECONDS", 900, validate=_POSITIVE_INT
)
SCALABLE_SESSION_GRACE_SECONDS = env.float("SCALABLE_SESSION_GRACE_SECONDS", 60, validate=_NON_NEGATIVE)
SCALABLE_HANDOVER_SECONDS = env.float("SCALABLE_HANDOVER_SECONDS", 10, validate=_NON_NEGATIVE)
SCALABLE_RETENTION_SECONDS = env.int(
    "SCALABLE_RETENTION_SECONDS", 86_400, validate=validate.Range(0, _MAX_SECONDS)
)
SCALABLE_DATABASE_VOLUME = env.str("SCALABLE_DATABASE_VOLUME", "")
SCALABLE_AUTO_CREATE_TOPICS = env.bool("SCALABLE_AUTO_CREATE_TOPICS", False)
SCALABLE_RETENTION_SWEEP_SECONDS = env.float("SCALABLE_RETENTION_SWEEP_SECONDS", 30, validate=_POSITIVE)
SCALABLE_ENTRY_BUCKET_BUDGET = env.int("SCALABLE_ENTRY_BUCKET_BUDGET", 4, validate=_POSITIVE_INT)
SCALABLE_ENTRY_BUCKET_MAX_PER_SEGMENT = env.int(
    "SCALABLE_ENTRY_BUCKET_MAX_PER_SEGMENT", 1_024, validate=_POSITIVE_INT
)
SCALABLE_AUTOSCALE_TICK_SECONDS = env.float("SCALABLE_AUTOSCALE_TICK_SECONDS", 1, validate=_POSITIVE)
SCALABLE_POLICY_DEFAULTS = _read_broker_settings(policy_defaults)
SCALABLE_LOAD_CHANGE_THRESHOLD = _read_broker_settings(change_threshold)
SCALABLE_FLAP_WINDOW_SECONDS = env.float("SCALABLE_FLAP_WINDOW_SECONDS", 3_600, validate=_NON_NEGATIVE)
SCALABLE_METRICS_TOPICS = env.int("SCALABLE_METRICS_TOPICS", 50, validate=_NON_NEGATIVE_INT)
SCALABLE_METRICS_SEGMENTS = env.int("SCALABLE_METRICS_SEGMENTS", 1_000, validate=_NON_NEGATIVE_INT)
SCALABLE_METRICS_CACHE_SECONDS = env.float("SCALABLE_METRICS_CACHE_SECONDS", 10, validate=_NON_NEGATIVE)
SCALABLE_WATCH_RESYNC_SECONDS = env.float("SCALABLE_WATCH_RESYNC_SECONDS", 4, validate=_POSITIVE)
SCALABLE_PUBSUB_ENABLED = env.bool("SCALABLE_PUBSUB_ENABLED", True)
SCALABLE_MAX_FRAME_BYTES = env.int(
    "SCALABLE_MAX_FRAME_BYTES", 8 * MIB, validate=validate.Range(MIB // 16, 16 * MIB)
)
SCALABLE_MAX_MESSAGE_BYTES = env.int("SCALABLE_MAX_MESSAGE_BYTES", 5 * MIB, validate=_POSITIVE_INT)
if (_limit := min(SCALABLE_MAX_FRAME_BYTES, MAX_BATCH_BYTES) * 7 // 8) < SCALABLE_MAX_MESSAGE_BYTES:
    raise EnvError(
        f"SCALABLE_MAX_MESSAGE_BYTES={SCALABLE_MAX_MESSAGE_BYTES} must be at most {_limit}. One eighth of"
        " SCALABLE_MAX_FRAME_BYTES and of a batch (8 MiB) is reserved for keys and headers."
    )
SCALABLE_PRODUCE_PERMITS = env.int("SCALABLE_PRODUCE_PERMITS", 256, validate=_POSITIVE_INT)
SCALABLE_TAIL_CACHE_BYTES = env.int("SCALABLE_TAIL_CACHE_BYTES", 32 * 1024 * 1024, validate=_POSITIVE_INT)
SCALABLE_CONSUME_MAX_PERMITS = env.int("SCALABLE_CONSUME_MAX_PERMITS", 10_000, validate=_POSITIVE_INT)
SCALABLE_QUEUE_ACK_TIMEOUT_SECONDS = env.float("SCALABLE_QUEUE_ACK_TIMEOUT_SECONDS", 30, validate=_POSITIVE)
SCALABLE_HEADER_TIMEOUT_SECONDS = env.float("SCALABLE_HEADER_TIMEOUT_SECONDS", 30, validate=_POSITIVE)
SCALABLE_RESPONSE_TIMEOUT_SECONDS = env.float("SCALABLE_RESPONSE_TIMEOUT_SECONDS", 30, validate=_POSITIVE)
SCALABLE_REQUEST_BODY_SECONDS = env.float("SCALABLE_REQUEST_BODY_SECONDS", 30, validate=_POSITIVE)
SCALABLE_SOCKET_HELLO_SECONDS = env.float("SCALABLE_SOCKET_HELLO_SECONDS", 10, validate=_POSITIVE)
SCALABLE_SOCKET_SEND_SECONDS = env.float("SCALABLE_SOCKET_SEND_SECONDS", 10, validate=_POSITIVE)
SCALABLE_WATCH_QUEUE_FRAMES = env.int("SCALABLE_WATCH_QUEUE_FRAMES", 64, validate=_POSITIVE_INT)
SCALABLE_EXECUTOR_THREADS = env.int("SCALABLE_EXECUTOR_THREADS", 8, validate=_POSITIVE_INT)
SCALABLE_REQUEST_CONNECTIONS = env.int("SCALABLE_REQUEST_CONNECTIONS", 8, validate=_POSITIVE_INT)
SCALABLE_REDIS_URL = env.str("REDIS_URL", "redis://127.0.0.1:6379/0", validate=url_scheme("redis", "rediss"))
SCALABLE_REDIS_PREFIX = "scalable:"
SPARK_MASTER = env.str("SPARK_MASTER", "local[2]")
try:
    SCALABLE_HISTORY_ZONE = history_zone({UTC_OFFSET: env.str("SCALABLE_UTC_OFFSET", "+00:00")})
except ValueError as error:
    raise EnvError(str(error)) from None

# Apache Pulsar

PULSAR_URL = env.str("PULSAR_URL", "", validate=validate_pulsar_url)
PULSAR_ADMIN_URL = env.str("PULSAR_ADMIN_URL", "", validate=validate_node_url).rstrip("/")
if bool(PULSAR_URL) != bool(PULSAR_ADMIN_URL):
    raise EnvError("Set both PULSAR_URL and PULSAR_ADMIN_URL, or neither.")
PULSAR_TOKEN = env.secret("PULSAR_TOKEN")
PULSAR_TLS_CA = env.file("PULSAR_TLS_CA")
PULSAR_TLS_CERT = env.file("PULSAR_TLS_CERT")
PULSAR_TLS_KEY = env.file("PULSAR_TLS_KEY")
SCALABLE_ATTACHED_POLL_SECONDS = env.float(
    "SCALABLE_ATTACHED_POLL_SECONDS", 10, validate=validate.Range(1, 30)
)
SCALABLE_STORAGE_BACKEND = env.choice("SCALABLE_STORAGE_BACKEND", "postgres", ("postgres", "pulsar"))
if SCALABLE_STORAGE_BACKEND == "pulsar" and not PULSAR_URL:
    raise EnvError("SCALABLE_STORAGE_BACKEND=pulsar requires PULSAR_URL and PULSAR_ADMIN_URL.")
SCALABLE_PULSAR_NAMESPACE = env.str(
    "SCALABLE_PULSAR_NAMESPACE",
    "scalable/segments",
    validate=validate.Regexp(
        r"\w[\w.-]*/\w[\w.-]*\Z", re.ASCII, error="Must have the form tenant/namespace."
    ),
)
SCALABLE_PULSAR_INLINE_BYTES = env.int("SCALABLE_PULSAR_INLINE_BYTES", 4_096, validate=_NON_NEGATIVE_INT)
SCALABLE_PULSAR_TIMEOUT_SECONDS = env.int(
    "SCALABLE_PULSAR_TIMEOUT_SECONDS", 10, validate=validate.Range(1, 600)
)
SCALABLE_PULSAR_CACHE_BYTES = env.int(
    "SCALABLE_PULSAR_CACHE_BYTES", 64 * MIB, validate=validate.Range(16 * MIB, 2**40)
)
SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS = env.int(
    "SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS", 172_800, validate=_NON_NEGATIVE_INT
)

# Django

DEBUG = False
_secret_key = env.secret("SCALABLE_SECRET_KEY")
SECRET_KEY = _secret_key or secrets.token_urlsafe(48)
SCALABLE_SECRET_KEY_CONFIGURED = bool(_secret_key)
SECRET_KEY_FALLBACKS = list(filter(None, [env.secret("SCALABLE_SECRET_KEY_FALLBACK")]))
_node = urlsplit(SCALABLE_NODE_URL)
_is_encrypted = _node.scheme == "https"
# A proxy removes this prefix from requests, and Django adds it to the URLs that it generates.
FORCE_SCRIPT_NAME = _node.path or None
ALLOWED_HOSTS = [*env.csv("SCALABLE_ALLOWED_HOSTS", "127.0.0.1,localhost,[::1]"), _node.hostname or ""]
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
    "django.contrib.staticfiles",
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
]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "corsheaders.middleware.CorsMiddleware",
    "scalable.api.middleware.compression.CompressionMiddleware",
    "whitenoise.middleware.WhiteNoiseMiddleware",
    "csp.middleware.CSPMiddleware",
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
            ],
        },
    },
]

# Executor threads keep their connections, so request threads need additional ones. Without DATABASE_URL there
# is no pool, because it would make development tools wait for a database.
_pool_size = SCALABLE_EXECUTOR_THREADS + SCALABLE_REQUEST_CONNECTIONS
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
WHITENOISE_USE_FINDERS = True
WHITENOISE_MAX_AGE = 60

UNFOLD = {
    "SITE_TITLE": "Scalable Topics",
    "SITE_HEADER": "Scalable Topics",
    "SITE_SUBHEADER": "Django admin",
    "SITE_URL": f"{_node.path}/",
    "SITE_ICON": f"{STATIC_URL}webui/icon.svg",
    "SITE_FAVICONS": [{"rel": "icon", "href": f"{STATIC_URL}webui/icon.svg"}],
    "STYLES": [f"{STATIC_URL}webui/css/django_admin.css"],
    "SCRIPTS": [f"{STATIC_URL}webui/js/shell/django_admin.js"],
    "SIDEBAR": {"navigation": "scalable.admin.navigation.sidebar"},
}

LOGIN_URL = f"{_node.path}/login"
LOGIN_REDIRECT_URL = f"{_node.path}/"
LOGOUT_REDIRECT_URL = f"{_node.path}/login"
AUTHENTICATION_BACKENDS = [
    "django.contrib.auth.backends.ModelBackend",
    "scalable.api.core.login_links.LoginLinkBackend",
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
SESSION_COOKIE_SECURE = CSRF_COOKIE_SECURE = env.bool("SCALABLE_SECURE_COOKIES", _is_encrypted)
SESSION_COOKIE_AGE = env.int("SCALABLE_SESSION_SECONDS", 12 * 3600, validate=_POSITIVE_INT)
CSRF_COOKIE_SAMESITE = "Lax"
CSRF_TRUSTED_ORIGINS = [
    f"{_node.scheme}://{_node.netloc}",
    *env.csv("SCALABLE_TRUSTED_ORIGINS", "", validate=validate_origins),
]
# Pages on these origins must use a token. CORS_ALLOW_CREDENTIALS stays off, so the session is not shared.
_cors_origins = env.csv("SCALABLE_CORS_ORIGINS", "", validate=validate_cors_origins)
CORS_ALLOW_ALL_ORIGINS = "*" in _cors_origins
CORS_ALLOWED_ORIGINS = [origin.rstrip("/").lower() for origin in _cors_origins if origin != "*"]
CORS_URLS_REGEX = r"^/(admin/v2/|openapi\.json$)"
CORS_ALLOW_HEADERS = [
    "Authorization",
    "Content-Type",
    "Idempotency-Key",
    "If-None-Match",
    "Prefer",
    "X-Request-Id",
]
CORS_EXPOSE_HEADERS = ["*"]
CORS_PREFLIGHT_MAX_AGE = 600
SECURE_REFERRER_POLICY = "same-origin"
SECURE_SSL_REDIRECT = env.bool("SCALABLE_REDIRECT_TO_HTTPS", _is_encrypted)
# Probes bypass the TLS proxy.
SECURE_REDIRECT_EXEMPT = ["^" + re.escape(f"{_node.path}/"[1:]) + "(livez|readyz)$"]
_use_hsts = _is_encrypted and _node.hostname != "localhost"
SECURE_HSTS_SECONDS = env.int(
    "SCALABLE_HSTS_SECONDS", 31_536_000 if _use_hsts else 0, validate=_NON_NEGATIVE_INT
)
# HSTS for subdomains and HSTS preloading are decisions for the domain's owner.
SILENCED_SYSTEM_CHECKS = ["security.W005", "security.W021"]
X_FRAME_OPTIONS = "DENY"
CONTENT_SECURITY_POLICY = {
    "DIRECTIVES": {
        "default-src": [NONE],
        "script-src": [SELF],
        "style-src": [SELF],
        "img-src": [SELF, "data:"],
        "font-src": [SELF],
        "connect-src": [SELF],
        "frame-ancestors": [NONE],
        "base-uri": [NONE],
        "form-action": [SELF],
    },
}
DATA_UPLOAD_MAX_MEMORY_SIZE = SCALABLE_MAX_FRAME_BYTES

# REST

REST_FRAMEWORK = {
    "DEFAULT_AUTHENTICATION_CLASSES": [
        "scalable.api.core.authentication.BearerAuthentication",
        "rest_framework.authentication.SessionAuthentication",
    ],
    "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
    "DEFAULT_RENDERER_CLASSES": ["rest_framework.renderers.JSONRenderer"],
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
    "Transactions",
    "Migrations",
    "Replication",
    "Load",
    "Nodes",
    "Jobs",
    "Tenants and namespaces",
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
    "SERVERS": [{"url": _node.path}] if _node.path else [],
    "TAGS": [{"name": name} for name in REST_TAGS],
    "SERVE_INCLUDE_SCHEMA": False,
    "ENABLE_DJANGO_DEPLOY_CHECK": False,  # The schema is static and covered by tests.
    "POSTPROCESSING_HOOKS": [],  # The default hook would rename shared enums.
}


# Each node subscribes once for all its watchers (scalable.node.channel_layer). There is no "default" layer,
# because Channels would subscribe every socket to it and reject connections while Redis is down.
CHANNEL_LAYERS = {
    "topology": {
        "BACKEND": "channels_redis.pubsub.RedisPubSubChannelLayer",
        "CONFIG": {"hosts": [SCALABLE_REDIS_URL], "prefix": f"{SCALABLE_REDIS_PREFIX}channels:"},
    }
}

# Celery. The database holds the state of all work, so task results are not stored.
# Late acknowledgement redelivers a task if its worker dies.

CELERY_BROKER_URL = SCALABLE_REDIS_URL
CELERY_BROKER_CONNECTION_RETRY_ON_STARTUP = True
CELERY_BROKER_CONNECTION_MAX_RETRIES = None  # Reconnect indefinitely.
CELERY_BROKER_TRANSPORT_OPTIONS = {
    "global_keyprefix": f"{SCALABLE_REDIS_PREFIX}celery:",
    "visibility_timeout": env.int("SCALABLE_TASK_VISIBILITY_SECONDS", 300, validate=_POSITIVE_INT),
    "socket_connect_timeout": 5,
    "socket_timeout": 5,
    "socket_keepalive": True,
    "health_check_interval": 5,  # Also limits a worker's blocking read, which has no socket timeout.
}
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
CELERY_WORKER_CANCEL_LONG_RUNNING_TASKS_ON_CONNECTION_LOSS = True
CELERY_RESULT_BACKEND = None
CELERY_TIMEZONE = TIME_ZONE

_LOG_LEVELS = ("debug", "info", "warning", "error", "critical")
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "filters": {
        "context": {"()": "scalable.utils.log_context.LogContextFilter"},
        "client_errors": {"()": "scalable.utils.log_context.ClientErrorFilter"},
        "without_query": {"()": "scalable.utils.log_context.StripQueryFilter"},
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
            "formatter": env.choice("SCALABLE_LOG_FORMAT", "line", ("line", "json")),
            "filters": ["context", "client_errors"],
        }
    },
    "root": {"handlers": ["console"], "level": env.choice("SCALABLE_LOG_LEVEL", "info", _LOG_LEVELS).upper()},
    "loggers": {
        # These would log every run of a periodic task.
        **{name: {"level": "WARNING"} for name in ("celery.worker.strategy", "celery.app.trace")},
        # Any client can trigger this, and the access log already has the request.
        "django.security.DisallowedHost": {"level": "CRITICAL"},
        "uvicorn": {"handlers": [], "propagate": True},  # Use our log format.
        "uvicorn.error": {"filters": ["without_query"]},
        # scalable.access replaces this log. Configuring "uvicorn" above would enable it again.
        "uvicorn.access": {"handlers": [], "propagate": False, "filters": ["without_query"]},
    },
}

# This must come last, after every setting has been read.
SCALABLE_IGNORED_NAMES = env.find_unknown(os.environ, POLICY_PREFIX, {*SETTINGS, CHANGE_THRESHOLD})
