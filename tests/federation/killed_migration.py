"""`DIRECTORY STEP`: the migration, which sends itself SIGKILL before its STEP-th step; it prints each step.

A step is a call that opens, makes, renames or removes a file of the run, or an SQL statement that writes.
"""

import os
import signal
import sys
from itertools import count
from pathlib import Path

from fedgpt2.run.migration.in_place import upgrade
from fedgpt2.system.storage import database
from fedgpt2.validator.migrated_accounts import RANKING_CONVERSION

_EVENTS = ("open", "os.mkdir", "os.rename", "os.link", "os.remove", "os.rmdir", "shutil.rmtree", "sqlite3.connect")


def main(argv):
    directory, last, steps, connect = argv[0], int(argv[1]), count(1), database._connect

    def step(name):
        if next(steps) == last:
            os.kill(os.getpid(), signal.SIGKILL)
        sys.stdout.write(f"{name}\n")

    def on_event(event, arguments):
        if event in _EVENTS and directory in str(arguments[0]):
            step(f"{event} {Path(str(arguments[0])).name}")

    def on_statement(sql):
        if not sql.startswith(("SELECT", "PRAGMA")):
            step(" ".join(sql.split()[:3]))

    def traced(*arguments):
        connection = connect(*arguments)
        connection.set_trace_callback(on_statement)
        return connection

    database._connect = traced
    sys.addaudithook(on_event)
    upgrade(Path(directory), lambda line: None, RANKING_CONVERSION)
    return 0
