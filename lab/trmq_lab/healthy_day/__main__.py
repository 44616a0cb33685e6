"""The command `python -m trmq_lab.healthy_day`."""

import sys

from trmq_lab.healthy_day.search import main

if __name__ == "__main__":
    sys.exit(main())
