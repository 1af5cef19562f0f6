"""The ledger's table of the statements that a leader has signed of its rounds (`protocol.following`).

A leader signs the record of a round before it audits the miners, and every validator's entry holds its own audits. So
the head that the miners' receipts quote is not that of an entry. The leader's is SHA-256(head of its entry before ‖
the signed record), and it keeps that record. A follower can only note the head.
"""

import sqlite3
from typing import NamedTuple

from fedgpt2.protocol.messages import Envelope, decode, encode
from fedgpt2.run.ledger.hash_chain import next_head, pack, unpack
from fedgpt2.system.storage.database import Database


class Signed(NamedTuple):
    """What the leader of a round has signed of it."""

    term: int
    head: str  # of the leader's ledger after the round, as the receipts state it
    statement: Envelope | None  # None if the leader served no followers at the time
    record: str = ""  # JSON of the signed record, if this validator is the leader


class Statements:
    """The tables `statements` and `published`. All methods block."""

    def __init__(self, db: Database) -> None:
        self._db = db

    @staticmethod
    def add(transaction: sqlite3.Connection, seq: int, signed: Signed) -> None:
        """Store what belongs to the ledger's entry `seq`."""
        statement = encode(signed.statement).decode() if signed.statement else None
        transaction.execute("INSERT INTO statements VALUES (?, ?, ?, ?)", (seq, signed.term, signed.head, statement))
        if signed.record:
            transaction.execute("INSERT INTO published VALUES (?, ?)", (seq, pack(signed.record)))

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

    def heads(self) -> set[str]:
        """Return the heads that receipts may quote beside those of the entries. Own ones are computed again."""
        ((run_id,),) = self._db.rows("SELECT value FROM meta WHERE key = 'run_id'")
        query = "SELECT head, published.body FROM published LEFT JOIN entries ON entries.seq = published.seq - 1"
        with self._db.walk(query) as rows:
            own = {next_head(before or next_head(run_id), unpack(body)) for before, body in rows}
        return self.foreign_heads().union(own)

    def foreign_heads(self) -> set[str]:
        """Return the heads of other validators' ledgers after the rounds that they led, discarded ones included."""
        query = "SELECT head FROM statements WHERE seq NOT IN (SELECT seq FROM published)"
        return {head for (head,) in self._db.rows(f"{query} EXCEPT SELECT head FROM entries")}  # noqa: S608
