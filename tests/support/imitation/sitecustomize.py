"""Hides what Windows or macOS lacks, in each Python process that has this folder on its PYTHONPATH.

ROWLOCK_TEST_SYSTEM names the system. This shows that Rowlock doesn't need these things, not that it runs there.
"""

import importlib
import os
import subprocess
import sys
import zoneinfo


def hide(**names: str) -> None:
    for module, attributes in names.items():
        for attribute in attributes.split():
            vars(importlib.import_module(module)).pop(attribute, None)


def no_proc(event: str, arguments: tuple[object, ...]) -> None:
    if event in {"open", "os.scandir", "os.listdir"} and str(arguments[0]).startswith("/proc"):
        raise FileNotFoundError(arguments[0])


class Popen(subprocess.Popen):
    def __init__(self, *arguments, **options) -> None:
        assert not options.get("pass_fds"), "Windows has no pass_fds"
        super().__init__(*arguments, **options)


if os.environ["ROWLOCK_TEST_SYSTEM"] == "windows":
    # These have their own code for Windows, which can't run here.
    for name in ("asyncio", "concurrent.futures.thread", "filelock", "getpass", "random"):
        importlib.import_module(name)
    sys.modules.update(dict.fromkeys(("fcntl", "resource", "pwd", "grp", "uvloop")))
    hide(
        os="fork register_at_fork killpg setsid sysconf geteuid",
        signal="SIGKILL SIGHUP SIGALRM pthread_sigmask",
        select="poll",
        time="CLOCK_MONOTONIC clock_gettime",
        socket="SO_REUSEPORT",
    )
    Popen.kill = lambda self: self.send_signal(9)
    Popen.terminate = Popen.kill
    subprocess.Popen = Popen
    zoneinfo.reset_tzpath([])
hide(time="CLOCK_BOOTTIME", select="POLLRDHUP", os="waitid")
sys.addaudithook(no_proc)
