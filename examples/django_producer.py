"""A Django view that publishes orders. Run it with: python django_producer.py runserver"""

import threading
from contextlib import suppress
from typing import Any

from django import forms
from django.conf import settings
from django.core.management import execute_from_command_line
from django.core.management.utils import get_random_secret_key
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from scalable.client import JSON, ConnectionLost, Producer, install_sigterm_handler
from scalable.domain.errors import ScalableError

_producers: dict[str, Producer[Any]] = {}
_lock = threading.Lock()


def get_producer(topic: str) -> Producer[Any]:
    """Share one producer between all threads. It connects on first use, and again once it has stopped."""
    with _lock:
        producer = _producers.get(topic)
        if producer is not None and producer.stopped:  # For example, after a database failover lost data.
            with suppress(Exception):  # `close` repeats the error that stopped the producer.
                _producers.pop(topic).close()
        if topic not in _producers:
            _producers[topic] = Producer(topic=topic, serializer=JSON)
        return _producers[topic]


class OrderForm(forms.Form):
    customer = forms.CharField(max_length=100)
    item = forms.CharField(max_length=100)


@require_POST
def create_order(request: HttpRequest) -> JsonResponse:
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse({"errors": form.errors}, status=400)
    order = form.cleaned_data
    try:
        # `send` returns once the message is stored, so an accepted order is never lost.
        stored = get_producer("orders").send(order["customer"], order)
    except (ConnectionLost, TimeoutError, ScalableError) as error:
        return JsonResponse({"error": f"The order was not confirmed: {error}"}, status=503)
    return JsonResponse({"segment": stored.segment_id, "offset": stored.offset}, status=202)


urlpatterns = [path("orders", create_order)]

if __name__ == "__main__":
    settings.configure(
        ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1", "localhost"], SECRET_KEY=get_random_secret_key()
    )
    install_sigterm_handler()  # Views run in other threads, which cannot set signal handlers.
    execute_from_command_line()
