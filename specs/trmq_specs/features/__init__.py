"""The pages about one feature each."""
