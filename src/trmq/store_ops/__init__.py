"""The operations on the files of a store: backup, restore, resync and forget. They parse no arguments, and print nothing.

`trmq.common.store_layout` says what each of them does with each file. This file imports none of them, because a server's start needs only
`store_folder.py`.
"""
