from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException
from sqlmodel import Session, select
from sqlmodel.ext.asyncio.session import AsyncSession

from webshop.database import async_sessions, sessions
from webshop.models import Invoice, NewPurchase, Purchase
from webshop.tasks import create_invoice, jobs, send_mail

CREDIT_LIMIT = 100_000

api = FastAPI(lifespan=jobs.lifespan)  # runs a worker in the web process


def get_session():
    with sessions.begin() as session:
        yield session


async def get_async_session():
    async with async_sessions.begin() as session:
        yield session


# scope="function" commits before the response is sent.
Db = Annotated[Session, Depends(get_session, scope="function")]
AsyncDb = Annotated[AsyncSession, Depends(get_async_session, scope="function")]


@api.post("/purchases", status_code=201)
async def buy(new: NewPurchase, session: AsyncDb):
    purchase = Purchase.model_validate(new)
    session.add(purchase)
    await session.flush()
    await create_invoice.using(session).aenqueue(purchase.id)
    if purchase.cents > CREDIT_LIMIT:
        raise HTTPException(402, "over the credit limit")  # rolls back the purchase and its job
    return {"id": purchase.id}


@api.post("/purchases/{id}/reminder", status_code=202)
def remind(id: int, session: Db):
    found = session.exec(select(Purchase.email, Invoice.text).join(Invoice).where(Purchase.id == id)).first()
    if found is None:
        raise HTTPException(404, "no invoice yet")
    job = send_mail.using(session, key=f"reminder:{id}", delay="1h").enqueue(found.email, f"Reminder: {found.text}")
    return {"created": job.created}
