"""The fields that a class declares as its state, and the values that they may hold."""
