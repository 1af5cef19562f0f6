"""The rule `verified`, which pays miners in proportion to the tokens that audits confirm. See studies/checks.md.

    rule             the rule itself, which writes the table
    account_updates  in each round, adds the audits to the miners' accounts
    earnings         then credits their orders
    account          what one miner's rounds have shown, and its trust
    credit           its unpaid credit, and the payouts
    log_checks       what the checks of a work log mean
    cheap_checks     the same in streaming rounds, where `suspicion` turns many checks into a verdict
    drift            how much of the work such a check shows
    trace_history    what the audits of a miner without a work log mean

Only arithmetic and square roots are used, in a fixed order, so every machine computes the same bits.
"""
