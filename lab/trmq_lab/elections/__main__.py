"""The command `python -m trmq_lab.elections`."""

import sys

from trmq_lab.elections.search import main

if __name__ == "__main__":
    sys.exit(main())
