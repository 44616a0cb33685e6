"""A simulated producer and push consumer with the habits of the official clients. They share no code with the client of trmq."""
