"""Finds damage in the files of the log, and writes sound copies in its place. The broker fetches the copies."""
