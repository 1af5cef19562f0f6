"""Look for the trace that spans of the assigned text leave in a contribution.

`spans` draws them, `matching` compares them with the contribution, and `estimate` turns the matches into a used share.
"""
