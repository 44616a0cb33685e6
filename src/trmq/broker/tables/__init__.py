"""The broker's tables and notes: topics, groups, offsets and deletions, and their files in the store."""
