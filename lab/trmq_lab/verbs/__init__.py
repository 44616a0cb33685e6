"""The verbs of a scenario, applied to a cluster of whole servers."""
