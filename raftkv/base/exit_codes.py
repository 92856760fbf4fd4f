"""The exit codes of a node, which ``FatalNodeError`` carries. The numbers follow ``sysexits.h``.

``docs/operations/troubleshooting.md`` gives the remedy for each. Client commands use ``cli.output.ExitCode``.
"""

EXIT_CORRUPT = 65  # data is corrupt, missing or outdated
EXIT_NO_BACKUP = 66  # the backup of ``--restore-from`` can't be restored
EXIT_INTERNAL_ERROR = 70  # a broken invariant or an unexpected exception
EXIT_UNUSABLE = 73  # a resource can't be used right now, e.g. a locked directory, a full disk or a busy port
EXIT_DISK = 74  # the disk has failed
EXIT_DIVERGED = 76  # the node's data differs from the majority's
EXIT_CONFIG = 78  # wrong configuration, e.g. files of another node, cluster or release
