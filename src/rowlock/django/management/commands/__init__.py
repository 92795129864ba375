"""Django finds `manage.py rowlock` here."""
