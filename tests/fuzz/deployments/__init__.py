"""The simulated clusters that scripts are played against."""
