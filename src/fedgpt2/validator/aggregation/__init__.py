"""Aggregation: combine the miners' gradients that passed the validator's checks into one gradient.

interface, registry     the interface of a rule, and the rules by name
token_mean              the rule `mean`, which trusts everybody
default                 the default rule, with a list of attacks and what stops each
verified_mean           its mean, weighted by the work that audits have verified
history                 its screen for a bias that lasts over many rounds
backdoor_in_gradients   its screen for backdoors in rounds of gradients
backdoor_in_fragments   the same in streaming rounds
pipeline                the other robust rules: `clusters` merges copies, `stages` transform, `rules` combine
gram, sparse            the arithmetic: inner products, and contributions that hold only some of the values
"""
