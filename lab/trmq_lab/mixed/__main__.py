"""The command `python -m trmq_lab.mixed`."""

import sys

from trmq_lab.mixed.search import main

if __name__ == "__main__":
    sys.exit(main())
