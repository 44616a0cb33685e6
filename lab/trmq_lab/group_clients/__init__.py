"""The clients of one broker group of the testbed: bare sends and reads, rivals for locks, an operator, and the final checkup."""
