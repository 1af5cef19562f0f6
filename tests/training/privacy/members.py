"""Sites in one process that share their noise, each with a disk of its own."""

import bittensor_core as core
import numpy as np
import torch
from msgspec.structs import replace

from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.training.privacy.masked_sum import levels_for
from tests.training.privacy.home import SCHEDULE, TERMS, Home, go_on


def signers(count):
    """Return so many signers, in the order of their hotkeys."""
    found = (Signer(core.Keypair.create_from_seed(bytes([number]) * 32)) for number in range(1, count + 1))
    return sorted(found, key=lambda signer: signer.hotkey)


def terms_of(members, hostile=1):
    return replace(TERMS, members=tuple(sorted((each.hotkey, "") for each in members)), hostile=hostile)


def integers(content):
    return torch.from_numpy(np.frombuffer(content, "<i2").astype(np.float32))


def uniformity(content):
    """Return the least p-value of the usual tests: of the bytes, of the values' distribution, and of neighbours."""
    from scipy import stats

    values = np.frombuffer(content, "<u2")
    low, high = (stats.chisquare(np.bincount(part, minlength=256)).pvalue for part in (values & 255, values >> 8))
    pairs = stats.chisquare(np.bincount((values[:-1:2] >> 13) * 8 + (values[1::2] >> 13), minlength=64)).pvalue
    return min(low, high, pairs, stats.kstest((values + 0.5) / 2**16, "uniform").pvalue)


class Members:
    """`rows`: those of each site, as `Home.start` takes them."""

    def __init__(self, folder, model, rows, hostile=1):
        self.signers = signers(len(rows))
        self.terms = terms_of(self.signers, hostile)
        self.schedule = replace(SCHEDULE, levels=levels_for(SCHEDULE, self.terms))
        self.homes = [Home(folder / str(number), model) for number in range(len(rows))]
        self.rows = rows

    def start(self, run="run"):
        for home, signer, rows in zip(self.homes, self.signers, self.rows, strict=True):
            home.start(run, rows, self.terms, hotkey=signer.hotkey)
        pairs = zip(self.homes, self.signers, strict=True)
        self.confirmations = [home.site.member.confirmation(signer) for home, signer in pairs]
        return self

    def answers(self, step):
        return [home.site.step(step, self.schedule, home.model, go_on, self.confirmations) for home in self.homes]

    def without_masks(self, site, answer, step):
        """Return the integers of an answer, as one who has that site's secrets can."""
        member = self.homes[site].site.member
        masks = member.masked(bytes(len(answer)), member.keys(self.confirmations), self.schedule, step)
        return integers((np.frombuffer(answer, "<u2") - np.frombuffer(masks, "<u2")).tobytes())

    def close(self):
        for home in self.homes:
            home.close()
