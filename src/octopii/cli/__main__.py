"""`python -m octopii.cli`, the deprecated form of `python -m octopii`."""

from octopii.cli import main
from octopii.compat.deprecation import warn

if __name__ == "__main__":
    warn("python -m octopii.cli", "use python -m octopii")
    main()
