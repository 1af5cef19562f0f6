"""`train` and `data verify` show one example of what is learnt, but not to other users."""

import io
import json
import os
import re

import pytest

from fedgpt2.cli.main import main
from fedgpt2.reporting.observe.log_format import lines_for
from tests.support.platforms import linux_only

MODEL = ["--model.preset", "1x1x8x512"]


def source(folder, question="Where is parcel {}?"):
    rows = [{"question": question.format(n), "answer": f"In depot {n}.", "clerk": "Ada"} for n in range(40)]
    (folder / "parcels.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return ["--data.source", str(folder / "parcels.jsonl"), "--data.cache", str(folder / "cache"), *MODEL]


def example_in(output):
    (line,) = re.findall(r"^example:? +(.*)", output, re.MULTILINE)
    return line


def test_verify_marks_the_answer_and_names_the_unread_column(tmp_path, capsys):
    assert main(["data", "verify", *source(tmp_path)]) == 0
    output = capsys.readouterr().out
    assert re.search(r"Where is parcel (\d+)\?.*« ?In depot \1\.", example_in(output))
    assert re.search(r"^unread +clerk", output, re.MULTILINE)


def test_a_long_example_is_one_short_line_with_the_end_of_its_question(tmp_path, capsys):
    assert main(["data", "verify", *source(tmp_path, "A long\n\x1b[2J story. " * 40 + "Where is parcel {}?")]) == 0
    line = example_in(capsys.readouterr().out)
    assert re.search(r"A long.* … .*Where is parcel \d+\?.*«", line)
    assert len(line) < 500
    assert line.isprintable()


@pytest.mark.slow
@pytest.mark.parametrize(("log", "is_shown"), [("lines", True), ("json", False)])
def test_train_shows_it_once_and_stores_it_nowhere(tmp_path, monkeypatch, log, is_shown):
    run = ["--run.dir", str(tmp_path / "run"), "--rounds", "1", "--validator.port", "0", "--log.format", log]
    with (tmp_path / "log").open("w") as file:
        os.fchmod(file.fileno(), 0o600)
        monkeypatch.setattr("sys.stdout", file)
        assert main(["train", *source(tmp_path), *run, "--device", "cpu"]) == 0
    output = (tmp_path / "log").read_text()
    assert len(re.findall(r"Where is parcel \d+\?.*«", output)) == is_shown
    assert "unread: clerk" in output
    assert not [path for path in (tmp_path / "run").glob("*.*") if "«".encode() + b" In depot" in path.read_bytes()]


@linux_only("the path of an open file")
@pytest.mark.parametrize(("file_mode", "is_shown"), [(0o600, True), (0o644, False), (0o640, False)])
def test_a_log_has_it_only_if_no_other_user_can_open_that(tmp_path, monkeypatch, file_mode, is_shown):
    def written():
        with (tmp_path / "log").open("w") as file:
            os.fchmod(file.fileno(), file_mode)
            lines_for(file, "auto").example("a secret")
        return (tmp_path / "log").read_text()

    assert "a secret" in written()  # pytest's folder is closed to others
    monkeypatch.setattr("pathlib.Path.stat", lambda _path: os.stat_result([0o40755, *[0] * 9]))
    assert ("a secret" in written()) == is_shown


def test_a_terminal_gets_it_and_a_pipe_only_the_way_to_it():
    for opening, is_shown in ((os.openpty, True), (os.pipe, False)):
        reading, writing = opening()
        with open(reading, "rb", buffering=0) as reader, open(writing, "w") as writer:
            lines_for(writer, "lines").example("a secret")
            line = reader.read(1000)
        assert (b"a secret" in line, b"data verify" in line) == (is_shown, not is_shown)

    notebook = io.StringIO()
    lines_for(notebook, "auto").example("a secret")
    assert "a secret" not in notebook.getvalue()
