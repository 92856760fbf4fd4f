"""Django's tasks on raftkv, beside django-tasks-db on PostgreSQL."""
