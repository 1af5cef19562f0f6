"""Nothing of a site's file reaches another machine, outside gradients and weights; and each site can score the model.

One unprotected run of three sites serves all tests. Each site is a process with a home of its own, and has markers in
its file's name, columns, text, system message, template variables and malformed records. On the way, the files of two
sites cannot be read, and one site crashes. A run with `--data.share` shows that the search finds what is there.
"""

import csv
import functools
import io
import json
import re
import urllib.request
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedgpt2.config import DataSource, Model
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.sites.own_data import content_of, count_held_out, open_own
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.export import write_model
from fedgpt2.model.pretrained.extras import Extras, Usage
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from tests.support.pasting import pasted
from tests.support.sites import code_in
from tests.support.waiting import TIMEOUT

from .federation import Federation, free_port
from .markers import Traces, Wiretap, files_in
from .program import start_server

KINDS = ("file name", "question column", "answer column", "text", "system message", "variable", "malformed record")
FORMATS = {"host": "jsonl", "depot": "csv", "workshop": "parquet"}
ROWS = 30
# Its date decides which rows are held out.
TEMPLATE = ChatTemplate(
    "{{ strftime_now('%Y%m%d') }} {{ mood }}"
    "{% for message in messages %}|{{ message['role'][0] }} {{ message['content'] }}"
    "{% if message['role'] == 'assistant' %}{{ eos_token }}{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}|a{% endif %}",
    (("eos_token", END_OF_TEXT),),
)
ADAPTERS = ["--lora.rank", 2, "--base.share"]
OUTSIDER = {"X-Forwarded-For": "192.0.2.1"}  # as behind a proxy, which the operator's own browser is not


@functools.cache
def tokenizer():
    return CustomTokenizer(train_bpe([], 257), END_OF_TEXT)


class Machine:
    """A computer with one file of data."""

    def __init__(self, name, folder, taps):
        self.name = name
        self.words = {kind: "Q" + sha256(f"{name} {kind}".encode()).hexdigest()[:11] for kind in KINDS}
        self.home = folder / name
        (self.home / "tmp").mkdir(parents=True)
        self.file = self.home / f"{self.words['file name']}.{FORMATS[name]}"
        self.column = self.words["question column"]
        if self.file.suffix != ".jsonl":
            self.column += f",{self.words['answer column']}"
        self.content = self._content()
        self.file.write_bytes(self.content)
        self.traces = Traces(tokenizer(), self.words)
        self.traces.add_hashes_of(self.content)
        self.trouble = self.home / "trouble"
        self.programs = Federation(self.home, self.file)
        self._environment = {"TROUBLE": str(self.trouble), "TMPDIR": str(self.home / "tmp")}
        if name != "host":  # each connection between two machines has such an end; the host also calls its own site
            self._environment["TAP"] = str(taps)

    def start(self, *argv):
        """Start `train` or `join`, encrypted as between two computers."""
        flags = ["--device", "cpu", "--run.threads", 1, "--limits.encrypt", "always", "--privacy.epsilon", "off"]
        return self.programs.start(argv[0], [*argv, *flags], environment=self._environment, program="tapped:main")

    def enter(self, command):
        """Paste a command into a shell, and return what it prints."""
        program = self.programs.start("command", pasted(command)[1:])
        assert program.exit_code(TIMEOUT) == 0, program.told()
        return program.out

    def spoil_file(self):
        """Give the file other columns, which the error about it names."""
        self.file.write_bytes(self._encoded([{self.words["malformed record"]: "a", "other": "b"}]))

    def _content(self):
        words = self.words
        question, answer = words["question column"], words["answer column"]
        records = [{question: f"{row} {words['text']}", answer: f"a{row % 3}"} for row in range(ROWS)]
        records.append({question: f"no answer {words['malformed record']}", answer: None})
        if self.file.suffix == ".jsonl":
            records = [self._with_messages(*record.values()) for record in records]
        return self._encoded(records)

    def _with_messages(self, question, answer):
        words = self.words
        turns = {"system": words["system message"], "user": question, "assistant": answer or ""}
        return {
            self.column: [{"role": role, "content": content} for role, content in turns.items()],
            words["answer column"]: answer,
            "chat_template_kwargs": {"mood": words["variable"]},
        }

    def _encoded(self, records):
        if self.file.suffix == ".parquet":
            stream = io.BytesIO()
            pq.write_table(pa.Table.from_pylist(records), stream)
            return stream.getvalue()
        if self.file.suffix == ".csv":
            stream = io.StringIO()
            csv.writer(stream).writerows([records[0].keys(), *(record.values() for record in records)])
            return stream.getvalue().encode()
        return "".join(json.dumps(record) + "\n" for record in records).encode()


@dataclass
class Seen:
    """A finished run, and the bytes that were recorded of it, each by its place."""

    machines: dict[str, Machine]
    programs: dict = field(default_factory=dict)
    traffic: dict = field(default_factory=dict)
    pages: dict = field(default_factory=dict)  # as others read them
    operators_page: dict = field(default_factory=dict)
    folders: dict = field(default_factory=dict)  # by machine, with all that it has printed

    @property
    def run(self) -> Path:
        return self.machines["host"].home / "run"


def write_base(folder, words):
    """Write a model that was trained on the host's file before, and so has its system message and variable."""
    model = Model("1x2x16x128x257")
    weights = FlatState(model.shape.schema())
    weights.flat.normal_(std=0.2)
    extras = Extras(system=words["system message"], variables={"mood": words["variable"]})
    write_model(folder, model, tokenizer(), weights, Usage(extras, TEMPLATE))


def train(host, port, *flags):
    write_base(host.home / "base", host.words)
    data = ["--data.source", host.file.name, "--data.column", host.column]
    return host.start("train", *data, "--model.init", "base", "--run.dir", "run", "--validator.port", port, *flags)


def link_through(wiretap, trainer):
    (link,) = re.findall(r"fedgpt2://\S+", trainer.wait_for("fedgpt2 join"))
    return re.sub(r"@[^/]+/", f"@127.0.0.1:{wiretap.port}/", link)


def opened(port, path, headers):
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", headers=headers)
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT)


def read_pages(port, paths, headers, when):
    pages = {}
    for path in paths:
        with opened(port, path, headers) as response:
            pages[f"{path} {when}"] = response.read()
    return pages


def traffic_of(wiretap, taps):
    return files_in(taps) | {name: bytes(data) for name, data in wiretap.streams.items()}


@pytest.fixture(scope="module", params=["all weights", pytest.param("adapters", marks=pytest.mark.slow)])
def seen(request, tmp_path_factory):
    start_server()
    folder = tmp_path_factory.mktemp("sites")
    taps = tmp_path_factory.mktemp("taps")
    seen = Seen({name: Machine(name, folder, taps) for name in FORMATS})
    with ExitStack() as stack:
        for machine in seen.machines.values():
            stack.callback(machine.programs.close)
        port = free_port()
        wiretap = stack.enter_context(closing(Wiretap(port)))
        play(seen, port, wiretap, ADAPTERS if request.param == "adapters" else [])
        seen.traffic = traffic_of(wiretap, taps)
        seen.folders = {name: files_in(machine.home) for name, machine in seen.machines.items()}
        seen.machines["host"].enter("fedgpt2 dashboard --run.dir run --out page")
        seen.pages |= files_in(seen.machines["host"].home / "page")
        for machine in seen.machines.values():  # a run without sites would know these hashes
            with closing(own_data(seen, machine)) as data:
                machine.traces.add_hashes_of(content_of(data))
                machine.traces.add_digests(bytes.fromhex(each.sha256) for each in data.source.files() if each.size)
        yield seen


def play(seen, port, wiretap, model_flags):
    host, depot, workshop = seen.machines.values()
    page, metrics = free_port(), free_port()
    trainer = train(host, port, "--data.sites", 3, "--rounds", 3, "--dashboard.port", page, *model_flags)
    link = link_through(wiretap, trainer)
    seen.programs["host"] = trainer

    def join(machine, *flags):
        own = ["--data.own", machine.file.name, "--data.column", machine.column]
        return machine.start("join", link, *own, "--terms.code", code_in(trainer.out), *flags)

    def look(paths, when):
        seen.pages |= read_pages(page, ["/", "/run", "/settings", "/invitation", *paths], OUTSIDER, when)
        seen.pages |= read_pages(metrics, ["/metrics"], {}, f"of a site {when}")

    with opened(page, "/events", OUTSIDER) as events:
        depot.trouble.write_text(" ".join([str(depot.file), *depot.words.values()]))
        crashing = join(depot)
        trainer.wait_for("waiting for 1 more")
        host.spoil_file()
        depot.spoil_file()
        seen.programs["workshop"] = join(workshop, "--name", "Controlname", "--metrics.port", metrics)
        trainer.wait_for("has failed", times=2)
        look([], "with spoilt files")
        for machine in (host, depot):
            machine.file.write_bytes(machine.content)

        assert crashing.exit_code(TIMEOUT) == 1, crashing.told()
        trainer.wait_for("has left")
        hotkeys = [site["hotkey"] for site in host.programs.rows()[0]["sites"]]
        ratings = "/ratings?" + "&".join(f"miner={hotkey}" for hotkey in hotkeys)
        look(["/metrics", ratings, *(f"/miners/{hotkey}" for hotkey in hotkeys)], "in round 2")
        seen.operators_page = read_pages(page, ["/run"], {}, "in round 2")
        depot.trouble.unlink()
        seen.programs["depot"] = join(depot)
        for program in seen.programs.values():
            assert program.exit_code(TIMEOUT) == 0, program.told()
        seen.pages["/events"] = b"".join(events)


def own_data(seen, machine):
    config = DataSource(str(machine.file), column=machine.column, cache=str(machine.home / ".cache" / "fedgpt2"))
    return open_own(config, read_manifest(seen.run), tokenizer())


def kinds(found):
    return {kind for kind, _ in found}


@pytest.mark.parametrize("name", FORMATS)
def test_no_trace_travels_or_is_served(seen, name):
    found = seen.machines[name].traces.within(seen.traffic | seen.pages)
    assert not found


@pytest.mark.parametrize("name", FORMATS)
def test_no_other_machine_stores_or_prints_a_trace(seen, name):
    for other in FORMATS.keys() - {name}:
        found = seen.machines[name].traces.within(seen.folders[other])
        assert not found


def test_no_copy_of_the_model_has_a_trace_of_another_machine_and_no_round_a_sample(seen):
    host, *guests = seen.machines.values()
    host.enter("fedgpt2 export --run.dir run --out merged")
    owners = {seen.run / "export": None, host.home / "merged": None} | {each.home / "models": each for each in guests}
    for folder, owner in owners.items():
        files = files_in(folder)
        assert any(name.endswith("chat_template.jinja") for name in files)
        assert not any(machine.traces.within(files) for machine in seen.machines.values() if machine is not owner)
    assert [row.get("sample") for row in host.programs.rows()] == [None] * 3


def test_the_search_has_seen_both_directions_and_the_pages(seen):
    name = Traces(tokenizer(), {"name": "Controlname"})  # a site's name is meant to be seen
    assert any(place.endswith(".sent") for _, place in name.within(seen.traffic))
    template = Traces(tokenizer(), {"template": "strftime_now"})
    assert {Path(place).suffix for _, place in template.within(seen.traffic)} == {".received"}
    assert {"/events", "/run in round 2"} <= {place for _, place in name.within(seen.pages)}
    assert name.within(seen.folders["host"])
    assert any(b"/v1/connect" in data for place, data in seen.traffic.items() if place.startswith("wire"))
    assert "file name" in kinds(seen.machines["host"].traces.within(seen.operators_page))


@pytest.mark.parametrize("name", ["host", "depot"])
def test_the_search_finds_the_traces_at_home_where_the_errors_are_shown(seen, name):
    machine = seen.machines[name]
    assert {"text", "hash"} <= kinds(machine.traces.within(seen.folders[name]))
    printed = {place: data for place, data in seen.folders[name].items() if place.endswith(".out")}
    assert {"file name", "malformed record"} <= kinds(machine.traces.within(printed))


def test_the_search_finds_the_traces_of_a_run_that_shares_its_data(tmp_path):
    start_server()
    (taps := tmp_path / "taps").mkdir()
    host, friend = (Machine(name, tmp_path, taps) for name in ("host", "depot"))
    port = free_port()
    with closing(host.programs), closing(friend.programs), closing(Wiretap(port)) as wiretap:
        trainer = train(host, port, "--data.share", "--rounds", 1, "--round.min_miners", 2)
        joined = friend.start("join", link_through(wiretap, trainer))
        for program in (trainer, joined):
            assert program.exit_code(TIMEOUT) == 0, program.told()
        traffic = traffic_of(wiretap, taps)
    manifest = read_manifest(host.home / "run")
    host.traces.add_digests(bytes.fromhex(each.sha256) for each in manifest.files if each.size)
    assert {"tokens of text", "hash"} <= kinds(host.traces.within(traffic))
    exported = kinds(host.traces.within(files_in(host.home / "run" / "export")))
    assert {"file name", "question column", "system message", "variable"} <= exported


@pytest.mark.parametrize("name", FORMATS)
def test_the_printed_command_asks_the_rows_that_the_site_has_held_out(seen, name):
    machine = seen.machines[name]
    (command,) = re.findall("fedgpt2 evaluate.*", seen.programs[name].out)
    machine.enter(f"{command} --out asked.jsonl")
    asked = [json.loads(line)["question"] for line in (machine.home / "asked.jsonl").read_text().splitlines()]

    with closing(own_data(seen, machine)) as data:
        text = tokenizer().decode(data.validation(count_held_out(data, ROWS)).tokens.ravel().tolist()).decode()
    assert asked
    assert sorted(asked) == sorted(re.findall(r"\|u (.*?)\|a", text))


@pytest.mark.parametrize("flag", ["--text", "--own_copy"])
def test_no_link_offers_the_hosts_text(seen, flag):
    refused = seen.machines["host"].programs.start("invite", ["invite", "--run.dir", "run", flag])
    assert flag in refused.complaint(code=2)
