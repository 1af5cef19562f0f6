"""The rule `verified`, which pays miners in proportion to the tokens whose trace audits find in their contributions."""
