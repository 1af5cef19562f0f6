"""The records of a data set: read from its files once, and then kept by a run, so that no later reader concerns it.

    tables      the `Records` that everything else consumes, and those that come from the user's files
    frames      the bytes of a batch of records
    recording   writes records into a file while they are read
    kept        that file, which is the other source of `Records`
    keeping     takes them through the cache into a run
    matching    says whether kept records stand for the files that the settings name

`preparation.user_files` joins these parts. What a run has kept must open in every later release, so a change of the
bytes (spec/records.md) needs a new `kept.FORM` and a migration. All functions block.
"""
