"""Settings for development. The SDK reads SCALABLE_URL and SCALABLE_TOKEN from the environment."""

from pathlib import Path

BASE_DIR = Path(__file__).resolve().parents[1]

DEBUG = True
SECRET_KEY = "only-for-development"
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["scalable.outbox", "shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": BASE_DIR / "shop.sqlite3",
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 30},  # Several processes write.
        "TEST": {"NAME": BASE_DIR / "test.sqlite3"},  # The worker's threads cannot share one in memory.
    }
}
