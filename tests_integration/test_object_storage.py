"""The manual's recipe for a mirror, against SeaweedFS, which checks signatures. It needs `weed` or `micromamba`."""

import json
import re
import shutil
import subprocess
import sys
from contextlib import closing, suppress
from datetime import timedelta
from functools import partial
from http.client import HTTPConnection
from urllib.parse import urlsplit

import obstore
import pytest
from obstore.exceptions import BaseError
from obstore.store import S3Store
from tests.federation.federation import Federation, free_port, write_corpus
from tests.federation.program import SRC, wait_until
from tests.support.documents import ROOT, blocks

from fedgpt2.system.free_ports import free_ports
from tests_integration.peers import Command, peers  # noqa: F401

(RECIPE,) = (block for block in blocks(ROOT / "docs" / "run-a-validator.md") if "--mirror.store" in block.text)
VARIABLES = dict(re.findall(r"(AWS_\w+)=(\S+)", RECIPE.text))
KEY = {"accessKey": VARIABLES["AWS_ACCESS_KEY_ID"], "secretKey": VARIABLES["AWS_SECRET_ACCESS_KEY"]}
IDENTITIES = [
    {"name": "host", "credentials": [KEY], "actions": ["Admin", "Read", "Write", "List"]},
    {"name": "anonymous", "actions": ["Read:public"]},
]


def store_of(environment, bucket):
    config = {name.lower(): environment[name] for name in VARIABLES}
    return S3Store(bucket, config=config, client_options={"allow_http": True}, retry_config={"max_retries": 0})


def is_writable(store):
    with suppress(BaseError, OSError):  # the server is still starting
        return store.put("probe", b"probe")  # creates the bucket
    return False


def status_of(url):
    parts = urlsplit(url)
    with closing(HTTPConnection(parts.netloc)) as connection:
        connection.request("GET", f"{parts.path}?{parts.query}")
        return connection.getresponse().status


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    """The recipe's variables, for a server on loopback with the private bucket `weights` and the bucket `public`."""
    folder = tmp_path_factory.mktemp("seaweedfs")
    program = shutil.which("weed")
    if program is None:
        program = folder / "env" / "bin" / "weed"
        subprocess.run(
            ["micromamba", "create", "-yq", "-p", folder / "env", "-c", "conda-forge", "seaweedfs"], check=True
        )
    (folder / "s3.json").write_text(json.dumps({"identities": IDENTITIES}))
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    command = [program, "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", f"-dir={folder}"]
    command += ["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-volume.max=32", "-master.volumeSizeLimitMB=256"]
    command += [f"-{name}={port}" for name, port in ports.items()]
    variables = {**VARIABLES, "AWS_ENDPOINT": f"http://127.0.0.1:{ports['s3.port']}", "AWS_ALLOW_HTTP": "true"}
    with (folder / "log").open("w") as log, subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as server:
        try:
            stores = [store_of(variables, bucket) for bucket in ("weights", "public")]
            wait_until(lambda: server.poll() is not None or all(map(is_writable, stores)), "SeaweedFS")
            assert server.poll() is None, (folder / "log").read_text()
            yield variables
        finally:
            server.kill()


@pytest.fixture
def federation(tmp_path):
    with closing(Federation(tmp_path, write_corpus(tmp_path / "my.txt"))) as started:
        yield started


def test_the_bucket_is_private(environment):
    store = store_of(environment, "weights")
    url = obstore.sign(store, "GET", "probe", timedelta(minutes=15))
    assert status_of(url) == 200
    assert status_of(url.partition("?")[0]) == 403
    assert status_of(url.replace("Expires=900", "Expires=901")) == 403
    brief = obstore.sign(store, "GET", "probe", timedelta(seconds=1))
    wait_until(lambda: status_of(brief) == 403, "the URL's expiry")


def test_friends_join_a_run_by_the_recipe(federation, environment):
    (command,) = RECIPE.commands()
    folder = federation.folder
    command[command.index("my.txt")] = folder / "my.txt"
    common = ["--device", "cpu", "--run.threads", 1, "--wallet.path", federation.wallets]
    port = free_port()
    command += ["--validator.host", "127.0.0.1", "--validator.port", port, "--validator.address", f"127.0.0.1:{port}"]
    command += ["--model.preset", "1x2x256x16", "--optimizer.batch", 96, "--round.streaming", "on", "--tokens", "10M"]
    command += ["--model.vocabulary", 300, "--run.eval_every", 1000]
    command += ["--run.eval_windows", 4, "--run.patience", 1000, "--run.dir", folder / "run"]
    command = [sys.executable, "-m", "fedgpt2", *command, *common]
    start_host = partial(federation.start, kind=Command, environment={**environment, "PYTHONPATH": str(SRC)})
    host = start_host("alone", command)
    link = re.search(r"fedgpt2 join (\S+)", host.wait_for("fedgpt2 join"))[1].strip("'")
    wait_until(federation.rows, "a round alone", [host])
    store = store_of(environment, "weights")
    assert not store.list("fedgpt2").collect()

    # Friends on the host's own cores add no speed, so the planner would rightly leave them out.
    host.interrupt()
    host = start_host("host", [*command, "--round.min_miners", 3])
    friends = [
        federation.start(name, ["join", link, *common, "--wallet.hotkey", name, "--run.dir", folder / name])
        for name in ("Ada", "Bob")
    ]

    def together():
        rows = [row for row in federation.rows() if "streaming" in (row.get("plan") or {})]
        return [row for row in rows if [each["status"] for each in row["miners"]] == ["admitted"] * 3]

    for count in range(10, 80, 10):  # more rounds than the complete weights last
        wait_until(lambda least=count: len(together()) >= least, f"{count} rounds together", [host, *friends])
    host.interrupt()
    miners = together()[-1]["miners"]
    own, first, second = sorted(miners, key=lambda each: each.get("bytes_mirrored", 0))
    assert "bytes_mirrored" not in own
    assert first["bytes_mirrored"] > first["bytes_down"]
    assert second["bytes_mirrored"] > second["bytes_down"]
    # nobody has needed the renewed complete weights, which have 1.7 MB
    assert max(each["size"] for each in store.list("fedgpt2").collect()) < 1e6
    assert not host.lines("directly")
    assert "X-Amz" not in host.out + friends[0].out + json.dumps(federation.rows())


def test_weights_of_many_parts_and_a_wrong_key(federation, environment):
    miner = federation.miner()
    flags = ("--mirror.store", "s3://weights/large", "--model.preset", "1x1x128x16", "--axons.shared_memory", "false")
    federation.validator([miner], *flags, rounds=2, environment=environment).ended()
    assert [row["bytes"]["down"] < 10_000 for row in federation.rows()] == [True] * 2  # the weights have 26 MB
    wrong = {**environment, "AWS_SECRET_ACCESS_KEY": "wrong"}
    validator = federation.validator([miner], *flags, rounds=3, environment=wrong)
    validator.ended()
    assert validator.lines("SignatureDoesNotMatch")
    assert federation.rows()[-1]["miners"][0]["status"] == "admitted"


@pytest.mark.parametrize("bucket", ["public", "weights"])
def test_dialled_and_connecting_miners_get_updates_from_the_mirror_beside_a_follower(peers, environment, bucket):  # noqa: F811
    peers.environment.update(environment)
    miners = [peers.miner("dialled"), peers.miner("connecting", connects=True)]
    flags = ["--mirror.store", f"s3://{bucket}/peers", "--codec.update", "int4"]
    if bucket == "public":
        flags += ["--mirror.url", f"{environment['AWS_ENDPOINT']}/public/peers"]
    follower = peers.follower(miners[:1])
    peers.train(miners, *follower.serving, *flags, rounds=12)
    follower.ended()
    rows = peers.rows()
    assert {each["status"] for row in rows for each in row["miners"]} == {"admitted"}
    mirrored = {each["hotkey"]: each["bytes_down"] < 50_000 for each in rows[-1]["miners"]}
    assert [mirrored[miner.hotkey] for miner in miners] == [True, True]
    assert peers.rows("copy")[-1]["model"] == rows[-1]["model"]
