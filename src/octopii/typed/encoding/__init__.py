"""Takes a declared type apart, and encodes its values. Arguments, results and the state all build on this."""
