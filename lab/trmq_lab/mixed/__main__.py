"""The command `python -m trmq_lab.mixed`."""

import os
import sys

if __name__ == "__main__":
    if "PYTHONHASHSEED" not in os.environ:  # the order of a set of names changes a run, and a printed seed must replay it
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    from trmq_lab.mixed.search import main

    sys.exit(main())
