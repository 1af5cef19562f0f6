"""Write workshop.parquet, the third site's file in docs/sites.md: `python examples/sites/workshop.py`.

Like the other files in this folder, its tickets are made up: they are model-written and model-labelled.
"""

from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

TICKETS = {
    "repair": [
        "My kettle has stopped working.",
        "The screen of my tablet is cracked.",
        "Can you fix a broken zip?",
        "The washing machine leaks.",
        "How long will the repair take?",
        "My laptop does not turn on any more.",
        "The motor makes a grinding noise.",
        "A wheel has broken off my suitcase.",
        "Can a technician come and fix the oven?",
        "The toaster smells of smoke and stays cold.",
        "Is my camera repaired yet?",
        "The left speaker is broken.",
        "My fridge no longer gets cold.",
        "Do you have a spare part for the broken hinge?",
        "The clock stopped after I dropped it.",
        "It broke again after your repair.",
        "The power button is stuck.",
        "Can the torn strap be mended?",
        "My printer jams on every page.",
        "The fan rattles and then stops.",
        "Please fix the brakes of my bike.",
        "The lamp flickers since last week.",
        "Does the warranty cover this repair?",
        "The door of the dishwasher will not close.",
        "My vacuum cleaner is broken.",
    ],
    "advice": [
        "Which laptop do you recommend for a student?",
        "What is the difference between these two kettles?",
        "Is this tent good for winter camping?",
        "Which bike is best for a child of six?",
        "Can you suggest a present for my father?",
        "Should I buy the small or the large model?",
        "What do you recommend for a beginner?",
        "Which printer is best for photos?",
        "Is the newer camera worth buying?",
        "I am looking for a quiet fan. Any suggestions?",
        "Which mattress is good for a bad back?",
        "Would this lamp suit a small room?",
        "Help me choose a pair of running shoes.",
        "What kind of paint should I use outdoors?",
        "Which of these phones has the better battery?",
        "Can you recommend a good coffee machine?",
        "Is wool or down better for cold nights?",
        "What would you suggest for a small kitchen?",
        "I cannot decide between the two sofas.",
        "Which drill should I buy for concrete?",
        "What is your best backpack for hiking?",
        "Do you recommend glass or steel?",
        "I am looking for a tablet for reading.",
        "Which headphones are best on a plane?",
        "Is this desk suitable for a tall person?",
    ],
}


def table() -> pa.Table:
    """Return the tickets, under column names that `fedgpt2` does not know."""
    rows = [{"ticket": ticket, "team": team} for team, tickets in TICKETS.items() for ticket in tickets]
    return pa.Table.from_pylist(rows)


if __name__ == "__main__":
    pq.write_table(table(), Path(__file__).with_suffix(".parquet"))
