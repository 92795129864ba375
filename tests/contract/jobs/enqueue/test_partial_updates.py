"""A partial update, which applies `model_dump(exclude_unset=True)`, changes only the fields that were sent (W3)."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pydantic
import pytest
import sqlalchemy as sa
import sqlmodel

from rowlock import AdvisoryLock, App, Context, JobGroup, QueueTable
from rowlock.errors import DeclarationError
from rowlock.testing import TestApp
from support.databases import Database
from support.django_site import Site

SENT = {"name": "Anna", "phone": None}


class UserUpdate(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None
    phone: str | None = None
    is_active: bool = True


class HeroUpdate(sqlmodel.SQLModel, UserUpdate): ...


@pytest.fixture
def case(app_factory: Callable[..., App], engine: sa.Engine) -> Iterator[TestApp]:
    with TestApp(app_factory(max_attempts=1, timeout=60), engine=engine) as made:
        yield made


@pytest.mark.parametrize("model", [UserUpdate, HeroUpdate])
def test_arguments_steps_and_results_keep_their_unset_fields(case: TestApp, model: Any) -> None:
    # contract: W3, U3
    seen = []

    def load() -> model:
        return model(**SENT)

    @case.app.job(keep_result="1h")
    def update(patch: model, ctx: Context) -> model:
        seen.extend([patch, ctx.step("load", load)])
        return patch

    enqueued = update.enqueue(model(**SENT))
    case.drain()
    seen.append(update.result(enqueued.id))
    assert [each.model_dump(exclude_unset=True) for each in seen] == [SENT] * 3


def test_a_debounced_job_gets_the_fields_of_the_last_call(case: TestApp) -> None:
    # contract: W3
    seen = []

    @case.app.job
    def update(patch: UserUpdate) -> None:
        seen.append(patch.model_dump(exclude_unset=True))

    for patch in (UserUpdate(**SENT, email=None), UserUpdate(**SENT)):
        update.using(key="ann", debounce="1m").enqueue(patch)
    case.advance(minutes=2)
    case.drain()
    assert seen == [SENT]


def test_a_queue_tables_payload_keeps_its_unset_fields(app: App, engine: sa.Engine) -> None:
    # contract: W3, Q4
    table = sa.Table("edit", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("body", sa.Text))
    table.create(engine)
    seen = []

    @app.subscribe(QueueTable(table, id="id", payload="body", claim=AdvisoryLock("edit-{id}")))
    def update(patch: UserUpdate) -> None:
        seen.append(patch.model_dump(exclude_unset=True))

    with engine.begin() as conn:
        update.insert(UserUpdate(**SENT), connection=conn)
        conn.execute(table.insert().values(body='{"name": "Anna", "phone": null}'))
    app.run_burst()
    assert seen == [SENT] * 2


def test_equal_models_get_equal_locks(case: TestApp, engine: sa.Engine) -> None:
    # contract: W3
    @case.app.job(lock="{patches}")
    def update(patches: list[UserUpdate]) -> None: ...

    for patch in (UserUpdate(), UserUpdate(is_active=True), UserUpdate(is_active=False)):
        update.enqueue([patch])
    with engine.connect() as conn:
        unset, equal, other = conn.scalars(sa.text("SELECT lock_name FROM rowlock_job ORDER BY id"))
    assert unset == equal != other


def test_an_sqlmodel_with_a_table_is_still_refused() -> None:
    # contract: W2
    class Base(sqlmodel.SQLModel, registry=sa.orm.registry()): ...

    class Hero(Base, table=True):
        id: int = sqlmodel.Field(primary_key=True)

    def update(hero: Hero) -> None: ...

    with pytest.raises(DeclarationError, match="hero"):
        JobGroup().job(max_attempts=1, timeout=60)(update)


@pytest.mark.rest
def test_django_ninjas_schemas_keep_their_unset_fields(database: Database, tmp_path: Path) -> None:
    # contract: W3
    source = """
        from ninja import Field, ModelSchema, NinjaAPI, Schema
        from ninja.testing import TestClient

        class NotePatch(ModelSchema):
            class Meta:
                model = Note
                fields = ["id", "text"]
                fields_optional = "__all__"

        class UserPatch(Schema):
            name: str | None = Field(None, alias="userName")
            email: str | None = None
            is_active: bool = True
            notes: list[NotePatch] = []

        api = NinjaAPI()
        seen = []

        @app.job(max_attempts=1, timeout=60, name="update")
        def update(patch: UserPatch) -> None:
            seen.append(patch.dict(exclude_unset=True))

        @api.patch("/user")
        def view(request, patch: UserPatch):
            update.enqueue(patch)

        TestClient(api).patch("/user", json={"userName": None, "notes": [{"text": "a"}, {"id": 7}]})
        app.run_burst()
        assert seen == [{"name": None, "notes": [{"text": "a"}, {"id": 7}]}], seen
    """
    Site(tmp_path, database.url).run(source, migrate=True)
