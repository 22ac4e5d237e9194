from django.db import transaction
from django.forms import model_to_dict, modelform_factory
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.views.decorators.http import require_GET, require_POST

from scalable import outbox
from shop.events import SERIALIZER, TOPIC, OrderPlaced
from shop.models import Order

OrderForm = modelform_factory(Order, fields=["customer", "item"])


@require_POST
def create_order(request: HttpRequest) -> JsonResponse:
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse({"errors": form.errors}, status=400)
    with transaction.atomic():  # The order and its message are stored together, even if the server is down.
        order = form.save()
        outbox.publish(TOPIC, order.customer, OrderPlaced(order.id, order.item), serializer=SERIALIZER)
    return JsonResponse(model_to_dict(order), status=201)


@require_GET
def get_order(request: HttpRequest, order_id: int) -> JsonResponse:
    return JsonResponse(model_to_dict(get_object_or_404(Order, id=order_id)))
