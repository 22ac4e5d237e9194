"""The period in which a certificate or token is accepted, and when it is due for renewal."""

from dataclasses import dataclass

MAX_WARNING_MS = 14 * 86_400_000


@dataclass(frozen=True, slots=True)
class Validity:
    starts_at_ms: int
    expires_at_ms: int

    @property
    def lifetime_ms(self) -> int:
        return self.expires_at_ms - self.starts_at_ms

    def is_expiring(self, now_ms: int) -> bool:
        """Return whether the last tenth of the lifetime is running. Regular renewals come before that."""
        warning_ms = min(self.lifetime_ms // 10, MAX_WARNING_MS)
        return self.expires_at_ms - warning_ms <= now_ms < self.expires_at_ms

    def needs_renewal(self, now_ms: int) -> bool:
        return self.is_expiring(now_ms) or self.has_expired(now_ms)

    def has_expired(self, now_ms: int) -> bool:
        return now_ms >= self.expires_at_ms
