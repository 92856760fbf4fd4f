"""Print the last release and its commit. If the checkout lacks that commit, explain why and exit with 3."""

import sys

from scripts.release import REPOSITORY, ReleaseError, find_release_commit, previous_release

if __name__ == "__main__":
    try:
        version = previous_release(REPOSITORY)
        print(version, find_release_commit(REPOSITORY, version))
    except ReleaseError as error:
        print(error, file=sys.stderr)
        sys.exit(3)
