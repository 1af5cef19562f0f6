"""The live page of a run: a web page that a validator serves while it trains, or `fedgpt2 dashboard` afterwards.

show_run     serves the page of a run that this process trains, or of one on disk
server       the routes, and who may read what
live_run     sends the run's events to the open pages
history      the rounds and miners as rows for the page
stored_run   reads a run on disk; `live_status` adds what only its process knows
static_page  writes the page as files for any web host
prometheus   the metrics
"""
