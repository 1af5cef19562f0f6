"""With `--guarded`, the run fails unless the tests of the code that a stranger's bytes reach first run all of it.

pyproject.toml names that code. Only its import and its own tests are traced, because tracing slows Python down. Name no
paths beside the flag: pytest would import their conftest.py, and so this code, before the tracing begins.
"""

import importlib
import io
import pkgutil
import tempfile
from contextlib import contextmanager
from pathlib import Path

import coverage
import pytest

_TESTS = ("tests/protocol/", "tests/training/codec/", "tests/validator/step/test_admission.py")


class GuardedCode:
    """A plugin of pytest. Each worker of xdist writes a file, and the main process adds them up."""

    def __init__(self, config):
        self._is_worker = hasattr(config, "workerinput")
        if self._is_worker:
            self._folder = config.workerinput["coverage"]
        else:
            temporary = tempfile.TemporaryDirectory()
            config.add_cleanup(temporary.cleanup)
            self._folder = temporary.name
        self._coverage = coverage.Coverage(data_file=Path(self._folder, "coverage"), data_suffix=True)
        self._report = io.StringIO()

    @contextmanager
    def _tracing(self):
        from fedgpt2.event_loop import renew_threads  # after the import hook of conftest.py is installed

        renew_threads()  # a thread is traced only if it starts in here
        with self._coverage.collect():
            yield
        renew_threads()

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        node.workerinput["coverage"] = self._folder

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionstart(self):
        if self._is_worker:
            return
        with self._tracing():
            for name in self._coverage.get_option("run:source"):
                package = importlib.import_module(name)
                for module in pkgutil.walk_packages(getattr(package, "__path__", []), f"{name}."):
                    importlib.import_module(module.name)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        if not item.nodeid.startswith(_TESTS):
            return (yield)
        with self._tracing():
            return (yield)

    def pytest_sessionfinish(self, session):
        self._coverage.save()
        if self._is_worker:
            return
        total = coverage.Coverage(data_file=Path(self._folder, "coverage"))
        total.combine()
        if total.report(file=self._report, skip_covered=True) < 100:
            print("FAILED: the tests of this code must run each of its lines and branches", file=self._report)
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.section("coverage of the guarded code")
        terminalreporter.write(self._report.getvalue())
