"""The data of a site, which never leaves its machine.

own_data        as a run without protection reads it
own_records     the records of a protected site's files, with their `persons`
sealed_set      these records as units, and `sealed_file` their copy on disk
record_rows     the tokens of a unit under the run's `terms`
members         the names and keys that the owners of sites have exchanged
learnt_rows     which rows a model has learnt without protection
"""
