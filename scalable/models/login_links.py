"""Single-use login links."""

from django.conf import settings
from django.db import models


class LoginLink(models.Model):
    """A user's unused login link. Only the SHA-256 digest of its token is stored."""

    user = models.OneToOneField(settings.AUTH_USER_MODEL, on_delete=models.CASCADE, primary_key=True)
    digest = models.CharField(max_length=64, unique=True)
    expires_at = models.DateTimeField()

    def __str__(self) -> str:
        return f"Login link of user {self.pk}"
