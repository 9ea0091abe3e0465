"""An outside service. Its ledger is what has really happened, whatever the site believes."""

from django.core.mail.backends.base import BaseEmailBackend


class Service:
    """Call it from the mock of an API. Each story begins with one that accepts every request."""

    def __init__(self):
        self.reset()

    def reset(self):
        # The arguments of each request, and of those that had an effect.
        self.requests = []
        self.ledger = []
        self._keys = set()
        self._refusal = None
        self._lost_answers = 0
        self._interruptions = []

    def refuse(self, error):
        """Raise the error for each request, or accept them again if it is None."""
        self._refusal = error

    def lose_answer(self):
        """Carry out the next request, but raise TimeoutError."""
        self._lost_answers += 1

    def meanwhile(self, function):
        """Call the function during the next request, before that has an effect."""
        self._interruptions.append(function)

    def __call__(self, *args, idempotency_key=None):
        self.requests.append(args)
        if self._interruptions:
            self._interruptions.pop(0)()
        if self._refusal:
            raise self._refusal
        if idempotency_key is None or idempotency_key not in self._keys:
            self._keys.add(idempotency_key)
            self.ledger.append(args)
        if self._lost_answers:
            self._lost_answers -= 1
            raise TimeoutError("The answer was lost.")


service = Service()
# The project's mail server. Each entry of its ledger has the recipient, the subject and the body.
mail = Service()


class MailBackend(BaseEmailBackend):
    def send_messages(self, messages):
        for message in messages:
            for recipient in message.recipients():
                mail(recipient, message.subject, message.body)
        return len(messages)
