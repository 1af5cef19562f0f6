"""Scores of a model on the tasks of lm-evaluation-harness, such as LAMBADA and HellaSwag."""
