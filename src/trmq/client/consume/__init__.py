"""The consumer that holds queues and pulls them."""
