"""The code that the benchmarks' programs share. The README in the folder above lists it."""
