"""What an offer can make a machine fetch and use, and what it cannot."""

import errno
import shutil
from types import SimpleNamespace

import pytest
import torch
from huggingface_hub import constants
from msgspec import structs

from fedgpt2.config import BaseConsent
from fedgpt2.errors import BaseModelError, ProtocolError, WrongBaseError
from fedgpt2.model.pretrained.bases.fetching import BaseFetch
from fedgpt2.model.pretrained.bases.origin import describe
from fedgpt2.model.pretrained.bases.transfer import read_piece
from fedgpt2.protocol.base_model import BaseOffer
from fedgpt2.system.storage.bases import find, locate
from tests.model.families.models import in_transformers
from tests.model.lora.bases import adapted
from tests.model.pretrained.bases.hub import COMMIT, NAME
from tests.model.pretrained.folders import change_json


def offer_of(name, **more):
    shape = adapted(name)
    return BaseOffer(model=shape, seq_len=16, base=describe(shape.lora.base), **more)


def begin(offer, *allow, validator="Ada", limit=1e9, say=lambda _line: None):
    return BaseFetch(offer, validator, BaseConsent(tuple(map(str, allow))), say).begin(limit, lambda _share: None)


def refusal(offer, *allow, **more):
    with pytest.raises(BaseModelError) as caught:
        begin(offer, *allow, **more)
    return str(caught.value)


def flip_a_bit(folder):
    content = bytearray((folder / "model.safetensors").read_bytes())
    content[-2] ^= 1
    (folder / "model.safetensors").write_bytes(content)


@pytest.fixture
def offer(hub, move_to):
    """Of the hub's model, to a friend with empty caches."""
    made = offer_of(NAME)
    move_to("friend")
    hub.tokens.clear()
    hub.downloads.clear()
    return made


def test_a_public_base_comes_once_at_its_revision_and_without_the_token(hub, offer, monkeypatch):
    said = []
    assert begin(offer, say=said.append) is None
    assert f"{offer.base.length / 1000:.1f} kB" in said[0]
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert begin(offer, validator="Bob") is None
    assert hub.downloads == [f"/{NAME}/resolve/{COMMIT}/model.safetensors"]
    assert hub.tokens == {None}


@pytest.mark.slow
def test_a_gated_base_needs_consent_even_if_it_is_cached(hub, offer, monkeypatch):
    hub.gated = True
    without_copy = refusal(offer)
    assert f"--base.allow {NAME}" in without_copy
    assert hub.tokens == {None}
    with monkeypatch.context() as patch:
        patch.setenv("HF_TOKEN", "hf_another")
        assert "this account" in refusal(offer, NAME)
    assert begin(offer, NAME) is None
    assert refusal(offer) == without_copy
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert "connection" in refusal(offer)
    assert begin(offer, NAME) is None


def test_a_folder_is_no_consent_for_a_repository_of_its_name(hub, offer, tmp_path, monkeypatch):
    hub.gated = True
    monkeypatch.chdir(tmp_path)
    (tmp_path / NAME).mkdir(parents=True)
    assert "gated" in refusal(offer, NAME)
    assert hub.tokens == {None}


def test_a_local_base_needs_consent_and_an_exact_copy(base, move_to):
    offer = offer_of(base)
    with_copy = refusal(offer)
    move_to("friend")
    assert refusal(offer) == with_copy
    assert "--base.share" in with_copy
    assert begin(offer, base) is None
    flip_a_bit(base)
    assert "digest" in refusal(offer, base)
    assert find(offer.base.digest) is None


@pytest.mark.slow
@pytest.mark.parametrize("allow", [(), (NAME,)])
def test_a_public_name_does_not_open_a_private_base(hub, base, tmp_path, allow):
    private = shutil.copytree(base, tmp_path / "private")
    flip_a_bit(private)
    offer = offer_of(private)
    disguised = structs.replace(offer, base=structs.replace(offer.base, repository=NAME, revision=COMMIT))
    assert "another digest" in refusal(disguised, *allow)
    assert "not on the hub" in refusal(offer, *allow)


@pytest.mark.slow
def test_size_disk_and_family_are_checked_before_any_weights_come(hub, offer, monkeypatch):
    assert "--base.max_gb" in refusal(offer, limit=offer.base.length - 1)
    understated = structs.replace(offer.base, files=(structs.replace(offer.base.files[0], length=1),))
    assert "other files" in refusal(structs.replace(offer, base=understated))
    monkeypatch.setattr(shutil, "disk_usage", lambda _folder: SimpleNamespace(free=10_000))
    assert "disk" in refusal(offer)
    shutil.rmtree(constants.HF_HUB_CACHE)
    change_json(hub.folder / "config.json", model_type="bert")
    assert "family" in refusal(offer)
    assert hub.downloads == []


def test_a_disk_that_fills_during_the_download_is_named(offer, monkeypatch):
    def full(*_arguments, **_options):
        raise OSError(errno.ENOSPC, "full", "private-folder")

    monkeypatch.setattr("huggingface_hub.file_download.http_get", full)
    line = refusal(offer)
    assert "disk is full" in line
    assert "private-folder" not in line


def test_a_shared_base_resumes_and_serves_only_its_sender_and_successors(base, move_to):
    model = in_transformers(base)
    (base / "model.safetensors").unlink()
    model.save_pretrained(base, max_shard_size="40KB")
    offer = offer_of(base, shared=True, successors=("Bob",))
    assert len(offer.base.files) > 1
    offset = 0
    while offset < offer.base.length:
        move_to("host")
        piece = read_piece(offer.base, offset)[:15_000]
        move_to("friend")
        assert begin(offer) == offset  # as after a restart
        fetch = BaseFetch(offer, "Ada", BaseConsent(), print)
        offset = fetch.receive(offset, piece)
        assert fetch.receive(0, b"repeated") == offset
    with pytest.raises(ProtocolError):
        fetch.receive(offset, b"beyond")
    fetch.finish()
    assert [begin(offer, validator=name) for name in ("Ada", "Bob", "Eve")] == [None, None, 0]
    received = in_transformers(locate(offer.base.digest)[0].parent)
    assert torch.equal(received.lm_head.weight.float(), model.lm_head.weight.float())


def test_a_shared_base_with_a_wrong_digest_is_removed(base, move_to):
    offer = offer_of(base, shared=True)
    move_to("friend")
    fetch = BaseFetch(offer, "Ada", BaseConsent(), print)
    fetch.receive(0, bytes(offer.base.length))
    with pytest.raises(WrongBaseError, match="digest"):
        fetch.finish()
    assert begin(offer) == 0
