"""The rule `verified` of versions 0.2 to 0.5, frozen. It estimates amounts of work from checks at other weights.

`rule` ranks the rounds that those versions stored, and runs that pay by `--ranking.memory`. Today's rule needs only
`amounts` and `audit`, for miners that stream without their states, and for the older algorithms. `friends` keeps
the verdicts of version 0.6 on invited friends, and `forms` chooses between it and `rule`.
"""
