"""The rule `verified`, which pays miners in proportion to the tokens that audits confirm. docs/pay.md lists its rules.

In each round, `evidence` adds the audits to the miners' accounts, and `earnings` then credits their orders.
`log_checks`, `cheap_checks`, `drift` and `traces` say what each kind of audit means. `credit` has the payouts, and
`rule` writes the table.

Only arithmetic and square roots are used, in a fixed order, so every machine computes the same bits.
"""
