"""What the commands share: their table, options, output and exit codes."""
