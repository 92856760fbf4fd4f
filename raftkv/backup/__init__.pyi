from .data_directory import restore as restore
from .download import save as save
from .errors import BackupError as BackupError
from .listing import moments as moments
from .progress import Progress as Progress
from .source import extract as extract
from .verification import verify as verify
