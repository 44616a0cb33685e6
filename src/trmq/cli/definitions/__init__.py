"""Topics, consumer groups and users in a file: its format, and the steps that make brokers equal to it. See docs/definitions.md."""
