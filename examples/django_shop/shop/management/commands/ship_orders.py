from django.core.management import BaseCommand

from shop.shipping import make_worker


class Command(BaseCommand):
    help = "Ship orders until SIGTERM or Ctrl-C."

    def handle(self, *args: object, **options: object) -> None:
        make_worker().run()
