"""The command `python -m trmq_lab.election_sim`."""

import sys

from trmq_lab.election_sim.search import main

if __name__ == "__main__":
    sys.exit(main())
