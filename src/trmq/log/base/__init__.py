"""Configuration, results and rules that the parts of the store share."""
