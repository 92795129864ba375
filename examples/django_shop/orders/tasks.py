from django.core.mail import send_mail
from django.tasks import task

from orders.models import Invoice


@task(transactional=True)
def create_invoice(order_id):
    """The invoice, both enqueues and this task's success commit together, so a crash can't bill twice."""
    invoice = Invoice.objects.create(order_id=order_id)
    request_payment.enqueue(invoice.pk, "Your invoice")
    request_payment.using(delay="14d").enqueue(invoice.pk, "Reminder")
    return invoice.pk


@task(max_attempts=10, backoff="5m")
def request_payment(invoice_id, subject):
    invoice = Invoice.objects.select_related("order").get(pk=invoice_id)
    if not invoice.paid:
        send_mail(subject, f"Please pay {invoice.order.cents} cents.", None, [invoice.order.email])
