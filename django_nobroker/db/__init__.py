"""Extensions of Django's database layer that know nothing about jobs."""
