"""The command line, with a leader that does what `$CHEATS` says: a JSON object of cheat -> its first round."""

import json
import os
import time
from dataclasses import replace

import msgspec

from fedgpt2.cli import main as command_line
from fedgpt2.errors import MinerFault, NetworkError, Reason
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.following import RoundStatement, decode_details, statement_digest
from fedgpt2.protocol.messages import decode, encode
from fedgpt2.run.ledger.hash_chain import next_head
from fedgpt2.training.optim.server_optimizer import ServerOptimizer
from fedgpt2.validator import leader_role
from fedgpt2.validator.aggregation import verified_mean
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.followers.publisher import Publisher
from fedgpt2.validator.miners.collector import Collector

LONGER = 1.05  # times the step that the record states


def longer_step(first):
    """One step is longer than stated."""
    step = ServerOptimizer.step
    ServerOptimizer.step = lambda self, lr: step(self, lr * LONGER if self.steps + 1 == first else lr)


def false_refusal(first):
    """A valid contribution is refused for its values."""
    admit = leader_role.admit

    def refusing(received, *arguments, **more):
        *others, last = admit(received, *arguments, **more)
        if last.result.issued.order.round == first:
            last = replace(last, gradient=None, failure=MinerFault(Reason.NON_FINITE, "holds NaN or Inf"))
        return [*others, last]

    leader_role.admit = refusing


def _collecting(change):
    collect = Collector.collect

    async def changed(self, orders, *arguments):
        return change(orders[0].order.round, await collect(self, orders, *arguments))

    Collector.collect = changed


def false_delay(first):
    """In two rounds, the first miner's contribution is said to have come too late."""

    def denied(number, results):
        if number in (first, first + 1):
            traffic = replace(results[0].traffic, answer=None)
            results[0] = OrderResult(results[0].issued, failure=NetworkError(Reason.LATE), traffic=traffic)
        return results

    _collecting(denied)


def hidden_order(first):
    """The record lacks the last miner."""
    _collecting(lambda number, results: results[:-1] if number == first else results)


def two_records(first):
    """The follower `$DECEIVED` gets other records, which are valid and form a chain of their own."""
    served, forked = Publisher.round, {}

    async def forking(self, hotkey, number, seconds):
        found = await served(self, hotkey, number, seconds)
        if hotkey != os.environ["DECEIVED"] or number < first or found.statement is None:
            return found
        statement = decode(found.statement.payload, RoundStatement)
        details = decode_details(self.folder.data(statement.details.digest))
        record = json.dumps(json.loads(details.record) | {"train_loss": 1.0})
        ref = self.folder.add_json(encode(msgspec.structs.replace(details, record=record)))
        previous, head = forked.get(number - 1, statement.previous), next_head(details.head_before, record)
        other = msgspec.structs.replace(statement, details=ref, previous=previous, ledger_head=head)
        envelope = self._signer.seal("round", other)
        forked[number] = statement_digest(envelope)
        return msgspec.structs.replace(found, statement=envelope, checkpoint=None)

    Publisher.round = forking
    BlobFolder.keep_only = lambda _self, _digests: None  # it would remove the other records


def bf16(_first):
    """No cheat: Muon computes in bf16, as on a GPU."""
    ServerOptimizer._faster_precision = lambda _self: "bf16"


def other_sums(_first):
    """No cheat: the contributions are added in the opposite order, which rounds otherwise, as other hardware does."""
    add = verified_mean.weighted_mean
    verified_mean.weighted_mean = lambda rows, weights, out: add(rows[::-1], weights[::-1], out)


WAYS = (longer_step, false_refusal, false_delay, hidden_order, two_records, bf16, other_sums)
CHEATS = {each.__name__: each for each in WAYS}


def _wait_for_followers(count):
    """Rounds wait until so many followers have joined, and have the round before, however slow this machine is."""
    keep = Publisher.received

    def ready(self):
        followers = list(self._audience._followers.values())
        rounds = [each.has for each in followers]  # None: it joins, or has other records
        return len(rounds) == count and all(each == self.last or (each is None and self.last) for each in rounds)

    def waiting(self, received):
        while not ready(self):
            time.sleep(0.02)
        keep(self, received)

    Publisher.received = waiting


def main(argv):
    _wait_for_followers(int(os.environ["FOLLOWERS"]))
    for name, first in json.loads(os.environ["CHEATS"]).items():
        CHEATS[name](first)
    return command_line.main(argv)
