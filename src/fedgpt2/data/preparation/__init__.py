"""Read a user's files once, hold a part out, and keep the resulting pages as one file in the cache.

user_files               takes these steps, unless parquet files can be read by row groups, and keeps the records
spool                    1. writes all documents into one file
rendering                   turns conversations into text on the way, and `relatives` notes those that share an exchange
rendered_text               such a text, with the places of its answers
division                 2. divides the documents into pools and pages
held_out_conversations      chooses the held-out ones, if there are conversations
prepared_file            3. completes the file, and reads pages from it
"""
