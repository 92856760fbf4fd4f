from django.core.management import call_command
from django.test import SimpleTestCase

from shop.tasks import write_invoice


class InvoiceTests(SimpleTestCase):
    def test_invoice_uses_default_price(self) -> None:
        result = write_invoice.enqueue(2)
        call_command("raftkv_worker", "--until-empty")
        result.refresh()
        assert result.return_value == {"total_cents": 1000}
