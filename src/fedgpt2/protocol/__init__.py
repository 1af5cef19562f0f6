"""The protocol of docs/protocol.md: messages, records, keys and signatures. Independent of sockets and torch."""
