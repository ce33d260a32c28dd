"""Runs a program, and stops it when standard input ends. So it does not outlive an `octopii dev` that is killed.

It is started as a file, and imports nothing of Octopii, so that it adds little time to a restart.
"""

import os
import subprocess
import sys
import threading
import time

STOP_SECONDS = 20.0
"""Seconds after SIGTERM at which the program is killed."""


def _supervise(command: list[str]) -> int:
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL)

    def stop_with_parent() -> None:
        os.read(sys.stdin.fileno(), 1)
        process.terminate()
        time.sleep(STOP_SECONDS)
        process.kill()

    threading.Thread(target=stop_with_parent, daemon=True).start()
    return process.wait()


if __name__ == "__main__":
    sys.exit(_supervise(sys.argv[1:]))
