"""The live page of a run: a web page that a validator serves while it trains, or `fedgpt2 dashboard` afterwards."""
