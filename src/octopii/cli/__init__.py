"""The `octopii` command. Each group of subcommands has its own file, and `app.py` combines them."""

import gc
import sys

from octopii.cli.exit_codes import EXIT_INTERRUPTED

__all__ = ["main"]


def main() -> None:
    """Run the command line (console script `octopii`)."""
    gc.disable()  # imports leave hardly any garbage
    try:
        # A node may restart for its hash seed, and would then repeat whatever it has imported.
        if sys.argv[1:2] == ["serve"]:
            from octopii.cli.early_seed import maybe_restart_early

            maybe_restart_early(sys.argv[2:])
        from octopii.cli import app
    except KeyboardInterrupt:
        sys.exit(EXIT_INTERRUPTED)
    finally:
        gc.enable()
    app.main()
