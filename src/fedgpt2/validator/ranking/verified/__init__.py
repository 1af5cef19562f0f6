"""The rule `verified`, which pays miners in proportion to the tokens that audits confirm."""
