"""The rule `verified`, which pays miners in proportion to the tokens that audits confirm. See studies/checks.md.

In each round, `evidence` adds the audits to the miners' accounts, and `earnings` then credits their orders.
`log_checks` says what the checks of a work log mean. `account` has the credit and the payouts, and `rule` writes the
table.

Only arithmetic and square roots are used, in a fixed order, so every machine computes the same bits.
"""
