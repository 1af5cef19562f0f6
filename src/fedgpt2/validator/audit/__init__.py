"""Check whether miners computed on the text that they were assigned. Pure: tensors and text in, findings out.

`base` has the values and the interface of a kind of audit, `round` draws the miners and lists the kinds, and `effects`
measures what each contribution does to the loss. `logs` is the kind for miners that send a work log; `traces` needs
nothing but the answer, and is fair only for small orders.
"""
