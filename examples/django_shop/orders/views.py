from django.db import transaction
from django.forms import modelform_factory
from django.http import JsonResponse
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from orders.models import Order
from orders.tasks import create_invoice

OrderForm = modelform_factory(Order, fields=["email", "cents"])


@csrf_exempt  # this endpoint uses no cookies
@require_POST
def place_order(request):
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    with transaction.atomic():  # the order and its task, or neither
        order = form.save()
        result = create_invoice.enqueue(order.pk)
    return JsonResponse({"order": order.pk, "task": result.id}, status=201)
