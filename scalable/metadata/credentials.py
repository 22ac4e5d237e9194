"""Re-encrypt stored credentials after the secret key has changed."""

from django.apps import apps
from django.db import transaction

from scalable.domain.errors import CredentialUnreadable
from scalable.models.credentials import Credential, CredentialField


@transaction.atomic
def rotate() -> list[str]:
    """Encrypt every credential with the current key. Return the names of those that no key can decrypt."""
    unreadable_names = []
    for model in apps.get_models():
        for field in model._meta.fields:
            if not isinstance(field, CredentialField):
                continue

            rows = model._default_manager.exclude(**{field.name: None})
            for row in rows.select_for_update(no_key=True).order_by("pk"):
                try:
                    secret = getattr(row, field.name).reveal()
                except CredentialUnreadable:
                    unreadable_names.append(f"{field.verbose_name} of {model._meta.verbose_name} {row}")
                else:
                    rows.filter(pk=row.pk).update(**{field.name: Credential.encrypt(secret)})

    return unreadable_names
