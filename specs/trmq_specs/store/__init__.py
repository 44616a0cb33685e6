"""The pages about one broker's store."""
