"""The held-out rows of an earlier release's sites are reported only if they were certainly not trained on."""

import re
from pathlib import Path

import pytest

import fedgpt2
from fedgpt2.config import DataSource
from fedgpt2.errors import UsageError
from tests.released.archives import unpack
from tests.released.make_eleventh import HOSTS_ROWS, PERSON, VISITS
from tests.released.make_tenth import SITE_FILES, STATE

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("name", "file", "data"),
    [
        ("open", SITE_FILES["open"]["open"], None),
        ("persons", HOSTS_ROWS, None),
        ("persons", VISITS, DataSource(VISITS, person=PERSON)),
    ],
)
def test_a_site_is_judged_only_on_files_that_are_read_as_before(tmp_path, monkeypatch, name, file, data):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / STATE))
    unpack(name, tmp_path)
    assert fedgpt2.evaluate(name, data, only_held_out=True).tokens

    spelt = re.sub(r'"(question|content)": "', r"\g<0>So: ", Path(file).read_text())  # as if by another reader
    Path(file).write_text(spelt.replace("?", "??"))

    with pytest.raises(UsageError, match="may have been trained on"):
        fedgpt2.evaluate(name, data, only_held_out=True)
