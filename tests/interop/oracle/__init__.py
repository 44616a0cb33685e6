"""Apache RocketMQ as the oracle: without a fault, a program of the official clients sees the same at trmq, or a listed difference."""
