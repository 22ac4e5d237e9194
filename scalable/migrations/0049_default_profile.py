"""Keep the former default profile where topics already use it."""

from typing import Any

from django.conf import settings
from django.db import migrations


def keep_profile(apps: Any, schema_editor: object) -> None:
    if "profile" in settings.SCALABLE_POLICY_DEFAULTS:
        return
    used = apps.get_model("scalable", "Topic").objects.values("namespace")
    for namespace in (
        apps.get_model("scalable", "Namespace").objects.filter(pk__in=used).exclude(tenant="system")
    ):
        namespace.auto_scale_policy = {"profile": "pip-483", **(namespace.auto_scale_policy or {})}
        namespace.save(update_fields=["auto_scale_policy"])


class Migration(migrations.Migration):
    dependencies = [("scalable", "0048_keyless_hashes")]
    operations = [migrations.RunPython(keep_profile, migrations.RunPython.noop)]
