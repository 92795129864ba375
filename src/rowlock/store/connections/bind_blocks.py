"""The `with app.bind(…)` blocks that are open in the current context."""

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass


@dataclass(slots=True, eq=False)
class BindBlock:
    """One block. Tasks that were started in it keep a reference after it has ended."""

    binding: object
    """The `Binding` of the block's application."""
    connection: object
    """The bound session or connection. None once the block has ended."""
    outer: BindBlock | None
    has_raised: bool = False


_innermost: ContextVar[BindBlock | None] = ContextVar("rowlock_bound", default=None)


@contextmanager
def open_block(binding: object, connection: object) -> Generator[None]:
    """Bind a connection until the block ends."""
    block = BindBlock(binding, connection, _innermost.get())
    try:
        _innermost.set(block)  # inside the `try`, or a signal's exception could leave the connection bound for good
        yield
    except BaseException:
        block.has_raised = True
        raise
    finally:
        block.connection = None
        # Avoid `ContextVar.reset`, because a fixture may exit in a copy of its original context. Also, a generator
        # can be closed inside another block, whose binding must stay.
        if _innermost.get() is block:
            _innermost.set(block.outer)


def current_blocks() -> list[BindBlock]:
    """Return the open blocks of all applications, the innermost first."""
    blocks: list[BindBlock] = []
    block = _innermost.get()
    while block is not None:
        if block.connection is not None:
            blocks.append(block)
        block = block.outer
    return blocks
