"""Scaling windows for tests."""

from datetime import UTC, datetime

_CLOSED_MONTH = (datetime.now(UTC).month + 5) % 12 + 1
OPEN_CRON = f"* * * {','.join(str(month) for month in range(1, 13) if month != _CLOSED_MONTH)} *"
"""Matches every minute around now. A window that never closes would be refused."""
