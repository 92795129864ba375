"""A pytest plugin that turns Rowlock's lazy imports of its core into plain ones, in the tests' own process.

If a name's first use fell inside a patch, the importing module would keep the patched value for all later tests.
`tests/user/test_lazy_imports.py` tries the lazy imports in fresh processes.
"""

import sys

_CORE = tuple(f"rowlock.{name}" for name in ("model", "store", "worker", "admin", "features", "declare"))


def pytest_load_initial_conftests() -> None:
    sys.set_lazy_imports_filter(
        lambda importer, name, *_: not (importer.startswith("rowlock.") and name.startswith(_CORE))
    )
