from sqlmodel import Field, SQLModel


class NewPurchase(SQLModel):
    email: str = Field(max_length=200)
    cents: int = Field(gt=0)


class Purchase(NewPurchase, table=True):
    id: int | None = Field(default=None, primary_key=True)


class Invoice(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    purchase_id: int = Field(foreign_key="purchase.id")
    text: str = Field(max_length=200)
