"""Run Django's own task tests against Rowlock: `python -P django_suite.py SOURCE_DISTRIBUTION`.

In a temporary copy, Rowlock replaces the dummy backend, and its inline mode the immediate one.
Where a test counts the dummy backend's results, it counts Rowlock's jobs.
"""

import sys
import tarfile
import tempfile
from pathlib import Path

import django
from django.conf import settings
from django.test.runner import DiscoverRunner
from django.test.utils import iter_test_cases

BACKEND = '"rowlock.django.Backend"'
INLINE = f'{BACKEND}, "OPTIONS": {{"INLINE": True, "ERRORS": "full", "MAX_ATTEMPTS": 1}}'
# These assert traits of the dummy or the immediate backend, or run a sync query in a coroutine.
NOT_APPLICABLE = {
    "test_tasks": {
        "test_enqueue_task",
        "test_enqueue_task_async",
        "test_get_backend",
        "test_get_missing_result",
        "test_refresh_result",
        "test_using_correct_backend",
    },
    "test_dummy_backend": {
        "test_clear",
        "test_enqueue_task",
        "test_enqueue_task_async",
        "test_get_missing_result",
        "test_refresh_result",
        "test_refresh_result_async",
        "test_using_correct_backend",
    },
    "test_immediate_backend": {
        "test_cannot_get_result",
        "test_cannot_pass_run_after",
        "test_cannot_refresh_result",
        "test_throws_keyboard_interrupt",
        "test_using_correct_backend",
    },
}


class Runner(DiscoverRunner):
    def build_suite(self, *args, **kwargs):
        tests = {tuple(test.id().split(".")): test for test in iter_test_cases(super().build_suite(*args, **kwargs))}
        return self.test_suite(test for id, test in tests.items() if id[-1] not in NOT_APPLICABLE[id[1]])


def extract(archive: str, package: Path) -> None:
    package.mkdir()
    with tarfile.open(archive) as source:
        for member in source:
            if Path(member.name).match("tests/tasks/*.py"):
                text = source.extractfile(member).read().decode()
                text = text.replace("SimpleTestCase", "TestCase").replace("default_task_backend.clear()", "pass")
                text = text.replace('"django.tasks.backends.dummy.DummyBackend"', BACKEND)
                text = text.replace("len(default_task_backend.results)", "len(app.jobs.list().items)")
                text += "\nfrom rowlock.django import app\n"
                if "immediate" in member.name:
                    text = text.replace('"django.tasks.backends.immediate.ImmediateBackend"', INLINE)
                (package / Path(member.name).name).write_text(text)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        extract(sys.argv[1], Path(folder, "tasks"))
        sys.path.insert(0, folder)
        settings.configure(
            DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
            INSTALLED_APPS=["rowlock.django"],
            TASKS={"default": {"BACKEND": "rowlock.django.Backend", "QUEUES": []}},
        )
        django.setup()
        sys.exit(bool(Runner(buffer=True).run_tests([f"tasks.{name}" for name in NOT_APPLICABLE])))
