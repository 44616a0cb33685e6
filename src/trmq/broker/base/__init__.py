"""Small parts that the other folders of the broker share. They import none of those folders."""
