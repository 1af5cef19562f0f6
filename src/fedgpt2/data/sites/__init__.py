"""The data of a site, which never leaves its machine: `own_data` without protection, `protected_rows` with it."""
