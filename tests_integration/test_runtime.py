"""Our requests to a subnet fit a real runtime of the chain, whose metadata is in bittensor's source package.

The fake chain answers here as usual, but all that passes between it and the client is first encoded and decoded with
the runtime's types. This runs none of the real chain's rules. The package comes from PyPI.
"""

import json
import subprocess
import sys
import tarfile
from importlib.metadata import version

import pytest
from bittensor._transport.codec import RuntimeCodec, strip_option_opaque_metadata
from bittensor_core import Keypair
from tests.network.chain.fake_chain import NETUID, FakeChain, offline_client

from fedgpt2.config import Chain
from fedgpt2.network.chain.subnet import Subnet
from fedgpt2.protocol.identity.signing import Signer

VALIDATOR, MINER, OTHER = (Signer(Keypair.create_from_uri(f"//Neuron{number}")) for number in range(3))
NEWER = {"SubnetEpochConsensus"}  # storage that bittensor 11.3 reads as well, but that its recorded runtime lacks


@pytest.fixture(scope="module")
def codec(tmp_path_factory):
    folder, release = tmp_path_factory.mktemp("source"), version("bittensor")
    download = ["download", "--no-deps", "--no-binary", "bittensor", "--dest", folder, f"bittensor=={release}"]
    subprocess.run([sys.executable, "-m", "pip", *download], check=True)
    with tarfile.open(folder / f"bittensor-{release}.tar.gz") as archive:
        golden = json.load(archive.extractfile(f"bittensor-{release}/tests/fixtures/golden.json"))
    metadata = strip_option_opaque_metadata(bytes.fromhex(golden["metadata"]["v15_hex"].removeprefix("0x")))
    network = {key: golden["network"][key] for key in ("spec_version", "transaction_version", "ss58_format")}
    return RuntimeCodec(metadata, spec_name="node-subtensor", **network)


class EncodingChain(FakeChain):
    """Passes calls, storage keys, stored values and the metagraph through the runtime's `codec`."""

    def __init__(self, codec):
        super().__init__(owner_hotkey=OTHER.hotkey, weights_rate_limit=0)
        self.codec = codec
        self.decoded = []  # the name and arguments of each call

    def _recoded(self, kind, value):
        return self.codec.decode(kind, self.codec.encode(kind, value))

    async def compose(self, call):
        decoded = self.codec.decode_call(self.codec.compose_call(*call).data)
        self.decoded.append((decoded["call_function"], {each["name"]: each["value"] for each in decoded["call_args"]}))
        return call

    async def query(self, module, item, params=None, block_hash=None):
        value = await super().query(module, item, params, block_hash)
        if item in NEWER:
            return value
        entry = self.codec.storage_entry(module, item)
        assert len(params or ()) == len(entry.param_types)
        self.codec.storage_key(entry, list(params or ()))
        return value if value is None else self._recoded(entry.value_type, value)

    async def query_map(self, module, item, params=None, block_hash=None):
        entry = self.codec.storage_entry(module, item)
        self.codec.storage_key(entry, list(params or ()))
        rows = await super().query_map(module, item, params, block_hash)
        return [(key, self._recoded(entry.value_type, value)) for key, value in rows]

    async def runtime_call(self, api, method, params, block_hash=None):
        graph = await super().runtime_call(api, method, params, block_hash)
        signature = self.codec.runtime_api_map[api][method]
        for (_, kind), value in zip(signature["inputs"], params, strict=True):
            self.codec.encode(kind, value)
        # Zero bytes are a valid value of each type; after the 1 of a present option, they give an empty metagraph.
        empty = self.codec.decode(signature["output"], b"\1" + bytes(10_000), strict=False)
        assert graph.keys() <= empty.keys()
        no_axon = dict.fromkeys(("block", "version", "protocol", "placeholder1", "placeholder2"), 0)
        keys = {"owner_coldkey": OTHER.hotkey, "coldkeys": graph["hotkeys"]}  # the fake's are no addresses
        axons = [no_axon | each for each in graph["axons"]]
        return self._recoded(signature["output"], empty | graph | keys | {"axons": axons})


@pytest.fixture
def chain(codec, tmp_path):
    chain = EncodingChain(codec)
    for signer in (VALIDATOR, MINER, OTHER):
        chain.register(signer.hotkey, permit=signer is VALIDATOR)
    with offline_client(tmp_path):
        yield chain


@pytest.fixture
def subnet(chain):
    return Subnet(Chain(netuid=NETUID, network="test"), chain)


async def test_an_axon_is_published_and_listed(subnet, chain):
    await subnet.publish(MINER, "203.0.113.5", 8091)
    ((name, arguments),) = chain.decoded
    assert name == "serve_axon"
    assert (arguments["netuid"], arguments["ip"], arguments["port"]) == (NETUID, 0xCB007105, 8091)
    validator, miner, owner = await subnet.neurons()
    assert (validator.hotkey, validator.permit, validator.stake) == (VALIDATOR.hotkey, True, 1000.0)
    assert (miner.axon, miner.burned, owner.burned) == ("203.0.113.5:8091", False, True)


@pytest.mark.parametrize("text", ["short", "x" * 128], ids=len)
async def test_a_commitment_is_published_and_read(subnet, chain, text):
    await subnet.commit(VALIDATOR, text)
    ((name, arguments),) = chain.decoded
    assert name == "set_commitment"
    assert text.encode().hex() in str(arguments["info"])
    assert await subnet.commitments() == {VALIDATOR.hotkey: (chain.block, text)}


@pytest.mark.parametrize("weights", [{MINER.hotkey: 4.0, OTHER.hotkey: 1.0}, {VALIDATOR.hotkey: 1.0}], ids=len)
async def test_plain_weights_are_set_and_read_back(subnet, chain, weights):
    chain.version_key = 1200
    after = await subnet.weigh(VALIDATOR, weights, *await subnet.standing(VALIDATOR.hotkey))
    ((name, arguments),) = chain.decoded
    assert (name, arguments["mecid"], arguments["version_key"]) == ("set_mechanism_weights", 0, 1200)
    assert list(arguments["weights"]) == list(after.weights.values())
    assert after.shows(weights)
    assert after == (await subnet.standing(VALIDATOR.hotkey)).held


async def test_encrypted_weights_are_committed(subnet, chain):
    chain.commit_reveal = True
    await subnet.weigh(VALIDATOR, {MINER.hotkey: 1.0}, *await subnet.standing(VALIDATOR.hotkey))
    ((name, arguments),) = chain.decoded
    assert (name, arguments["commit"]) == ("commit_timelocked_mechanism_weights", f"0x{chain.commits[0][2].hex()}")


async def test_the_rules_for_weights_are_read(subnet, chain):
    vars(chain).update(max_weight=0.5, fewest_weights=2, weights_rate_limit=77, commit_reveal=True, reveal_epochs=3)
    held = (await subnet.standing(VALIDATOR.hotkey)).held
    assert held.limit == pytest.approx(0.5, abs=1e-4)
    assert (held.fewest, held.rate_limit, held.reveal_epochs, held.cutoff) == (2, 77, 3, 5000)
    assert (held.block, held.epoch, held.tempo, held.joined[MINER.hotkey]) == (1000, 720, 360, 1000)
