"""Attacks of hostile miners. `registry` lists them by name, and `base` has their interface.

from_gradients      combinations of the honest gradients, by the `formulas` of the literature and `gradient_moments`;
                    the adaptive ones search with a `rule_probe`, and all add `noise`
multi_round         a lasting bias, and honesty until the miner is trusted
replayed_steps      the validator's last step in place of a gradient
low_effort          gradients that took less work than was ordered
false_logs          work logs that took less work, or that belong to another answer
poisoning           honest work plus a backdoor or other harm
malformed           invalid values and headers
"""
