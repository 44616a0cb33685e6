"""The first scripts of each server's target. They are valid, and the mutator makes the invalid ones from them."""
