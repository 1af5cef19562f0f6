"""A host of our own cheats sites that share their noise. They stop and say why, or it gets only uniform bytes."""

import dataclasses
from contextlib import ExitStack

import msgspec
import pytest
from msgspec.structs import replace

from fedgpt2.config import DataSource, ValidatorConfig
from fedgpt2.config.site_terms import AgreedTerms
from fedgpt2.data.manifest import PROTECTED_SITES
from fedgpt2.data.sites.terms import RunTerms
from fedgpt2.miner.site.data_sets import inherit, open_account
from fedgpt2.model.chat.template import plain_template
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.protocol.messages import Contribution
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.sites import Confirmation, SiteRequest
from fedgpt2.training.privacy.masked_sum import mean_gradient, unmasked
from fedgpt2.training.privacy.masks import Member
from fedgpt2.validator.sites.manifest import manifest_for
from tests.support.sites import budgets
from tests.training.privacy.home import SCHEDULE
from tests.training.privacy.members import integers, signers, terms_of, uniformity
from tests.training.privacy.site import CONTEXT, HEX, Served, adapted, saved

pytestmark = pytest.mark.usefixtures("_quick_sites")

*MEMBERS, STRANGER = signers(5)
ADA, BOB, CLARA, HOST = MEMBERS
TERMS = terms_of(MEMBERS)
STEPS = replace(SCHEDULE, levels=32)


class Host:
    """It has the keys of one member and of a stranger. The other three run the real code."""

    def __init__(self, folder, model, tokenizer):
        self.folder = folder
        self.model = model
        self.tokenizer = tokenizer
        self.sites = {}
        self.opened = ExitStack()

    def start(self, signer, members=MEMBERS, hostile="1", shown=TERMS):
        """Start a site whose owner has the lines of `members`, and has typed the code of the `shown` terms."""
        name = signer.hotkey[:8]
        rows = [{"question": f"{name} {number}?", "answer": name} for number in range(6)]
        listed = self.folder / f"{name}.txt"
        listed.write_text("".join(f"site {number} {each.hotkey}\n" for number, each in enumerate(members)))
        agreed = AgreedTerms(self.run(shown).code, hostile=hostile, members=str(listed))
        file = saved(self.folder / f"{name}.csv", rows)
        site = Served(file, self.folder / name, self.model.shape, self.tokenizer, signer=signer, agreed=agreed)
        self.sites[signer] = self.opened.enter_context(site)
        return site

    def run(self, terms):
        manifest = manifest_for(ValidatorConfig(), self.tokenizer, plain_template(), CONTEXT)
        return RunTerms(self.model.shape, dataclasses.replace(manifest, scheme=PROTECTED_SITES), terms, self.tokenizer)

    def own(self, signer=HOST, terms=TERMS, secret=bytes(32)):
        return Member(signer.hotkey, terms, self.run(terms).agreement(HEX, "host"), secret)

    def confirmation(self, signer, terms=TERMS):
        if signer not in self.sites:
            return self.own(signer, terms).confirmation(signer)
        _, body = self.sites[signer].ask(SiteRequest("confirmation", terms=terms), self.model.weights)
        return msgspec.json.decode(body, type=Confirmation)

    def gather(self):
        for signer in (ADA, BOB, CLARA):
            self.start(signer)
        return tuple(map(self.confirmation, MEMBERS))

    def order(self, signer, keys, step=1, schedule=STEPS, terms=TERMS):
        request = SiteRequest("gradient", terms=terms, schedule=schedule, confirmations=tuple(keys))
        return self.sites[signer].ask(request, self.model.weights, step)

    def total(self, keys, step=1, schedules=None):
        """Add up the honest answers, and take off the masks that they share with the host's member."""
        parts = []
        for signer, schedule in (schedules or dict.fromkeys(self.sites, STEPS)).items():
            answer = self.order(signer, keys, step, schedule)[1]
            key = {signer.hotkey: keys[MEMBERS.index(signer)].key}
            parts.append(self.own().masked(answer, key, schedule, step))
        return unmasked(map(integers, parts))


@pytest.fixture
def host(bases, tmp_path):
    tokenizer = CustomTokenizer((bases["gpt2"] / "tokenizer.json").read_bytes(), "<|endoftext|>")
    host = Host(tmp_path, adapted(bases["gpt2"], 0.05, rank=16), tokenizer)
    with host.opened:
        yield host


def has_spent():
    return any(each["epsilon"] for each in budgets().values())


def test_a_host_that_follows_the_rules_gets_the_sum_and_the_account_keeps_the_assumption(host):
    keys = host.gather()
    assert not has_spent()
    for step in range(1, 5):
        assert mean_gradient(host.total(keys, step), STEPS, TERMS, step) is not None
    for each in budgets().values():
        assert each["epsilon"] == pytest.approx(8, abs=0.01)
        assert "at most 1 of the 4 members" in each["assumption"]
        assert "ε = 15.6 if all others" in each["assumption"]
    assert any(
        "are hostile, ε = 15.6" in line and "two sites then has ε = 18.9" in line for line in host.sites[ADA].lines
    )


def call_the_same(*signers):
    first, second = (f"{each.hotkey[:8]}.csv" for each in signers)
    with open_account() as account:
        inherit(account, DataSource(first), first, "record", [second])
    return first


def test_two_members_with_one_budget_do_not_both_confirm(host):
    for signer in (ADA, BOB):
        assert host.start(signer).sealed()
    call_the_same(ADA, BOB)
    assert host.confirmation(ADA)
    _, public = host.sites[BOB].ask(SiteRequest("confirmation", terms=TERMS), host.model.weights)
    assert public == PublicDetail.OWN_DATA_UNUSABLE
    assert "same data" in host.sites[BOB].failure


def test_two_members_that_get_one_budget_during_the_run_stop(host):
    keys = host.gather()
    assert all(isinstance(host.order(signer, keys)[0], Contribution) for signer in (ADA, BOB))
    call_the_same(ADA, BOB)
    assert {host.order(signer, keys, 2)[1] for signer in (ADA, BOB)} == {PublicDetail.OWN_DATA_UNUSABLE}


def test_two_members_that_are_called_the_same_afterwards_have_spent_as_a_person_at_two_sites(host):
    keys = host.gather()
    for signer in (ADA, BOB):
        host.order(signer, keys, 4)
    name = call_the_same(ADA, BOB)
    assert budgets()[name]["epsilon"] == pytest.approx(18.9, abs=0.05)


@pytest.mark.parametrize("forger", [HOST, STRANGER])
def test_a_swapped_key_stops_the_site_before_it_spends_anything(host, forger):
    keys = list(host.gather())
    for forged in (host.own(BOB).confirmation(forger), replace(keys[1], key=keys[3].key), keys[2]):
        _, public = host.order(ADA, [keys[0], forged, *keys[2:]])
        assert public == PublicDetail.NOT_CONFIRMED
        assert BOB.hotkey[:8] in host.sites[ADA].failure
    assert not has_spent()


def test_a_site_takes_no_step_without_the_key_of_each_member(host):
    keys = host.gather()
    assert {host.order(ADA, some)[1] for some in ((), keys[:3], keys + keys)} == {PublicDetail.NOT_CONFIRMED}


@pytest.mark.parametrize("shown", [[*MEMBERS, STRANGER], [ADA, STRANGER, CLARA, HOST], [ADA, CLARA, HOST]])
def test_another_list_than_the_owner_s_is_refused_even_with_its_code(host, shown):
    terms = terms_of(shown)
    site = host.start(ADA, shown=terms)
    assert site.ask(SiteRequest("confirmation", terms=terms), host.model.weights)[1] == PublicDetail.OTHER_MEMBERS
    differing = set(shown) ^ set(MEMBERS)
    assert all(each.hotkey[:8] in site.failure and each.hotkey not in site.failure for each in differing)


@pytest.mark.parametrize(("typed", "hostile", "advice"), [("1", 0, "raise it"), ("all", 1, "--terms.members FILE")])
def test_a_site_trusts_no_more_members_than_its_owner_has_said(host, typed, hostile, advice):
    terms = terms_of(MEMBERS, hostile)
    site = host.start(ADA, hostile=typed, shown=terms)
    assert site.ask(SiteRequest("size", terms=terms), host.model.weights)[1] == PublicDetail.OTHER_MEMBERS
    assert advice in site.failure


def test_two_owners_whom_the_host_has_talked_into_two_lists_stop_each_other(host):
    longer = terms_of([*MEMBERS, STRANGER])
    host.start(ADA)
    host.start(BOB, [*MEMBERS, STRANGER], shown=longer)
    signed = {ADA: host.confirmation(ADA), BOB: host.confirmation(BOB, longer)}
    for signer, members, terms in ((ADA, MEMBERS, TERMS), (BOB, [*MEMBERS, STRANGER], longer)):
        keys = [signed.get(each) or host.confirmation(each, terms) for each in members]
        assert host.order(signer, keys, terms=terms)[1] == PublicDetail.NOT_CONFIRMED
        assert "compare your --terms.members" in host.sites[signer].failure
    assert not has_spent()


def test_a_step_is_not_answered_again_for_another_list_even_if_the_owner_agrees_to_that(host):
    keys = host.gather()
    assert isinstance(host.order(ADA, keys)[0], Contribution)
    host.opened.close()
    host.sites.clear()
    fewer = [ADA, BOB, HOST]
    site = host.start(ADA, fewer, shown=terms_of(fewer))
    others = [host.own(each, terms_of(fewer)).confirmation(each) for each in fewer]
    for step in (1, 2):
        assert host.order(ADA, others, step, terms=terms_of(fewer))[1] == PublicDetail.OTHER_TERMS
        assert "changed the terms" in site.failure


@pytest.mark.parametrize(
    "change",
    [
        {"batch": 1e9},
        {"levels": 4},
        {"fresh": (0.001, 0.8, 1.1, 1.3)},
        {"tied": (0.0, 0.0, 0.0, 0.0)},
        {"steps_per_epoch": 4},
    ],
    ids=lambda change: next(iter(change)),
)
def test_another_schedule_for_some_sites_leaves_their_masks_on(host, change):
    keys = host.gather()
    schedules = {ADA: STEPS, BOB: replace(STEPS, **change), CLARA: replace(STEPS, **change)}
    totals = [host.total(keys, step, schedules).short().numpy().tobytes() for step in (1, 2)]
    assert uniformity(b"".join(totals)) > 1e-4


def test_weights_that_silence_the_other_sites_do_not_take_their_noise_away(host):
    keys = host.gather()
    host.order(ADA, keys)  # which it then repeats
    host.model.weights.flat.zero_()  # so that no unit has a gradient
    assert float(host.total(keys).double().std()) == pytest.approx(STEPS.levels * 3**0.5, rel=0.04)
