"""The tables of the ledger's SQLite file.

meta          values of the run, such as its id, the names of its miners and the ranking after the last round
entries       rounds, checkpoints, resumes and opening accounts; see `ledger` and `hash_chain`
conversions   for a round that a migration has converted: its RoundRecord. The entry keeps its body, and so its head
statements    for a round of a run with followers: what its leader has signed, see `statements`
published     for such a round, if this validator led it: the record that it has signed, before the audits
slots         the slot of each miner, see `slots`
axons         the hotkey at each miner's address
admissions    the contributions admitted to the round in progress
plans         the plans of the rounds that a restart may repeat
outbox        undelivered receipts
summaries     of all rounds up to some rounds; a restarted validator reads only the rounds after the newest
"""

FORMAT = "4"  # of a run directory; `run.migration` converts earlier ones

TABLES = (
    "CREATE TABLE IF NOT EXISTS meta (key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID",
    """CREATE TABLE IF NOT EXISTS entries (
    seq INTEGER PRIMARY KEY, kind TEXT NOT NULL CHECK (kind IN ('round', 'resume', 'checkpoint')),
    round INTEGER NOT NULL, attempt INTEGER NOT NULL, checkpoint TEXT, body TEXT NOT NULL, head TEXT NOT NULL)""",
    "CREATE INDEX IF NOT EXISTS entries_by_round ON entries (round)",
    "CREATE TABLE IF NOT EXISTS conversions (seq INTEGER PRIMARY KEY, body TEXT NOT NULL)",
    """CREATE TABLE IF NOT EXISTS statements (
    seq INTEGER PRIMARY KEY, term INTEGER NOT NULL, head TEXT NOT NULL, statement TEXT)""",
    "CREATE TABLE IF NOT EXISTS published (seq INTEGER PRIMARY KEY, body TEXT NOT NULL)",
    """CREATE TABLE IF NOT EXISTS slots (
    slot INTEGER PRIMARY KEY, hotkey TEXT NOT NULL UNIQUE, used INTEGER NOT NULL)""",
    "CREATE TABLE IF NOT EXISTS axons (address TEXT PRIMARY KEY, hotkey TEXT NOT NULL) WITHOUT ROWID",
    """CREATE TABLE IF NOT EXISTS admissions (
    round INTEGER NOT NULL, attempt INTEGER NOT NULL, hotkey TEXT NOT NULL,
    work_id TEXT NOT NULL, digest TEXT NOT NULL, tokens INTEGER NOT NULL,
    PRIMARY KEY (round, attempt, hotkey)) WITHOUT ROWID""",
    "CREATE TABLE IF NOT EXISTS plans (round INTEGER PRIMARY KEY, body TEXT NOT NULL)",
    """CREATE TABLE IF NOT EXISTS outbox (
    work_id TEXT PRIMARY KEY, seq INTEGER NOT NULL, receipt TEXT NOT NULL) WITHOUT ROWID""",
    "CREATE TABLE IF NOT EXISTS summaries (round INTEGER PRIMARY KEY, body TEXT NOT NULL)",
)
