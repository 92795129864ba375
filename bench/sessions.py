"""What the report of lost writes costs a small ORM session outside of jobs: `python -m bench.sessions`.

SQLite in memory is the worst case, because its statements take the least time.
"""

import statistics
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from rowlock import App
from rowlock.store.connections import lost_writes

ROUNDS, SESSIONS = 60, 50
LISTENERS = {
    "after_begin": "_on_begin",
    "before_attach": "_on_callers_write",
    "after_flush": "_on_callers_write",
    "after_commit": "_on_commit",
    "after_rollback": "_on_rollback",
    "after_transaction_end": "_on_end",
}


class _Base(DeclarativeBase): ...


class _Order(_Base):
    __tablename__ = "customer_order"
    id: Mapped[int] = mapped_column(primary_key=True)


def _read(session: Session) -> None:
    session.get(_Order, 1)


def _save(session: Session) -> None:
    session.add(order := _Order())
    session.commit()
    session.refresh(order)


@contextmanager
def _without_report() -> Generator[None]:
    for event, name in LISTENERS.items():
        sa.event.remove(Session, event, getattr(lost_writes, name))
    yield
    for event, name in LISTENERS.items():
        sa.event.listen(Session, event, getattr(lost_writes, name))


def _cpu_s(app: App, engine: sa.Engine, work: Callable[[Session], None], kind: str) -> float:
    start = time.process_time()
    for _ in range(SESSIONS):
        with Session(engine) as session, app.bind(session) if kind == "bound" else nullcontext():
            if kind == "passed":
                lost_writes.note_session(session)
            work(session)
    return time.process_time() - start


def main() -> None:
    """Print each kind of session's CPU time, as a ratio to that without the report's listeners."""
    app, engine = App("sqlite:///unused.db"), sa.create_engine("sqlite://")
    _Base.metadata.create_all(engine)
    for name, work in {"add, commit, refresh": _save, "one read": _read}.items():
        for kind in ("unrelated", "passed", "bound"):
            ratios = []
            for _ in range(ROUNDS):
                with _without_report():
                    without = _cpu_s(app, engine, work, kind)
                ratios.append(_cpu_s(app, engine, work, kind) / without)
            print(f"{name}, {kind}: {statistics.median(ratios):.3f}")


if __name__ == "__main__":
    main()
