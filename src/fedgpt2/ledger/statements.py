"""The ledger's table of the statements that a leader has signed of its rounds (`protocol.following`).

A follower's entries hold its own audits, so its hash chain differs from the leader's. This table ties each entry to the
head that the miners' receipts quote.
"""

import sqlite3
from typing import NamedTuple

from fedgpt2.protocol.messages import Envelope, decode, encode
from fedgpt2.storage.database import Database

__all__ = ["Signed", "Statements"]


class Signed(NamedTuple):
    """What the leader of a round has signed of it."""

    term: int
    head: str  # of the leader's ledger after the round, as the receipts state it
    statement: Envelope | None  # None if the leader served no followers at the time


class Statements:
    """The table `statements`. All methods block."""

    def __init__(self, db: Database) -> None:
        self._db = db

    @staticmethod
    def add(transaction: sqlite3.Connection, seq: int, signed: Signed) -> None:
        """Store what belongs to the ledger's entry `seq`."""
        statement = encode(signed.statement).decode() if signed.statement else None
        transaction.execute("INSERT INTO statements VALUES (?, ?, ?, ?)", (seq, signed.term, signed.head, statement))

    def of(self, number: int) -> Signed:
        """Return what was signed of the newest round with this number; nothing for round 0."""
        rows = self._db.rows(
            "SELECT coalesce(term, 0), coalesce(statements.head, entries.head), statement FROM entries "
            "LEFT JOIN statements USING (seq) WHERE kind = 'round' AND round = ? ORDER BY seq DESC LIMIT 1",
            number,
        )
        term, head, statement = rows[0] if rows else (0, "", None)
        return Signed(term, head, decode(statement, Envelope) if statement else None)

    def term(self) -> int:
        """Return the highest term of any round."""
        return int(self._db.rows("SELECT coalesce(max(term), 0) FROM statements")[0][0])

    def foreign_heads(self) -> set[str]:
        """Return the heads of other validators' ledgers after the rounds that they led, discarded ones included."""
        query = "SELECT head FROM statements EXCEPT SELECT head FROM entries"
        exists = self._db.has_table("statements")  # a snapshot of an earlier version's ledger lacks it
        return {head for (head,) in self._db.rows(query)} if exists else set()
