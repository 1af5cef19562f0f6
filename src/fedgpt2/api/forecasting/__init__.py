"""The parts of `fedgpt2.forecast`: the `check_costs` of a validator, and the `site_rounds` of a run with sites."""
