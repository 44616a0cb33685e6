"""Topics, consumer groups and users in a file (docs/reference/definitions.md), and the steps that make brokers equal to it."""
