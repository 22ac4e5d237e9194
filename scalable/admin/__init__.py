"""The Django admin site at /manage/."""
