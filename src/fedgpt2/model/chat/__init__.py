"""Conversations, and the chat templates that turn them into text.

messages           a conversation and its messages
template           a chat template, the built-in ones, and their variables
render, worker     run a template, in a process of its own
transcript         a conversation's text for training, with the spans of its answers
message_spans      find each message in that text
answer_frame       what a template writes around an answer
placeholders       transcripts for which the template sees none of the words
stops              where a generated answer ends
ollama_modelfile   a template as Ollama needs it
"""
