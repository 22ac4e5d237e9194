"""Extensions to manage.py."""
