"""Record the origin stream of replicated batches. It is NULL for local ones."""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("scalable", "0019_peers")]
    operations = [
        migrations.RunSQL(
            "ALTER TABLE segment_batch ADD origin text", "ALTER TABLE segment_batch DROP origin"
        )
    ]
