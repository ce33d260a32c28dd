"""`python -m octopii.cli`, the deprecated form of `python -m octopii`."""

from octopii.cli import main
from octopii.compat.command_line import warn_operator

if __name__ == "__main__":
    warn_operator("python -m octopii.cli", "use python -m octopii")
    main()
