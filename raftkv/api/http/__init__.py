"""What all routes share: connections, requests, responses and limits. This package knows no handler."""
