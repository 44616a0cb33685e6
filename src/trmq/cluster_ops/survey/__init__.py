"""The state of a cluster, trmq's or Apache's, as plain rows. The commands print them, and the console draws them."""
