from unittest import mock

from django.core import mail
from django.test import TestCase

from orders.models import Invoice
from rowlock.django.testing import advance, drain


def subjects():
    return [message.subject for message in mail.outbox]


class OrderTests(TestCase):
    def setUp(self):
        self.client.post("/orders", {"email": "ann@example.org", "cents": 1250})

    def test_unpaid_invoice_gets_a_reminder(self):
        drain()
        assert subjects() == ["Your invoice"]
        advance(days=14)
        drain()
        assert subjects() == ["Your invoice", "Reminder"]

    def test_paid_invoice_gets_none(self):
        drain()
        Invoice.objects.update(paid=True)
        advance(days=14)
        drain()
        assert subjects() == ["Your invoice"]

    def test_mail_is_retried(self):
        with mock.patch("orders.tasks.send_mail", side_effect=ConnectionError), self.assertLogs("rowlock"):
            drain(allow_failures=True)
        advance(minutes=10)
        drain()
        assert subjects() == ["Your invoice"]
