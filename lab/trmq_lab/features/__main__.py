"""The command `python -m trmq_lab.features`."""

import sys

from trmq_lab.features.search import main

if __name__ == "__main__":
    sys.exit(main())
