"""Messages, options and rules that the parts of the client share."""
