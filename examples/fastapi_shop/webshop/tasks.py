from rowlock import App, Context
from webshop.database import URL
from webshop.models import Invoice, Purchase

jobs = App(URL, max_attempts=5, timeout="30s", errors="full")


@jobs.job(transactional=True)
def create_invoice(ctx: Context, purchase_id: int) -> None:
    """The invoice, the mail job and this job's success commit together. So there is one invoice, even after a crash."""
    purchase = ctx.session.get_one(Purchase, purchase_id)
    invoice = Invoice(purchase_id=purchase_id, text=f"Please pay {purchase.cents / 100:.2f} EUR")
    ctx.session.add(invoice)
    send_mail.enqueue(purchase.email, invoice.text)


@jobs.job(backoff="1m")
async def send_mail(to: str, text: str) -> None:
    print(f"To {to}: {text}", flush=True)  # call your mail provider here
