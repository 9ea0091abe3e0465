"""Which idle session serves a job, without a database."""

from unittest import mock

from django.test import SimpleTestCase

from django_nobroker.db.clock import monotonic
from django_nobroker.worker.connections import idle
from django_nobroker.worker.connections.idle import IdleSession, IdleSessions


class IdleSessionsTests(SimpleTestCase):
    def setUp(self):
        self.owner = IdleSessions()
        self.enterContext(mock.patch.object(idle, "PING_AFTER", 0.0))

    def add(self, **params):
        session = mock.Mock(driver=mock.Mock(spec=["close"]))
        self.owner.add(IdleSession(session, params, monotonic()))
        return session

    def take(self, dead=None, **params):
        return self.owner.take(params, lambda session: session is not dead)

    def test_session_serves_only_the_same_login_and_otherwise_makes_room(self):
        sessions = [self.add(user=user) for user in "abc"]
        self.assertIs(self.take(user="a"), sessions[0])
        self.assertIsNone(self.take(user="a"))
        closed = [session.driver.close.called for session in sessions]
        self.assertEqual(closed, [False, True, False])

    def test_password_may_differ(self):
        session = self.add(user="a", password="first token")
        self.assertIs(self.take(user="a", password="second token"), session)

    def test_dead_session_is_closed_and_the_next_newest_serves(self):
        _, older, dead = self.add(), self.add(), self.add()
        self.assertIs(self.take(dead), older)
        dead.driver.close.assert_called_once()

    def test_break_of_a_workers_connection_condemns_older_sessions(self):
        self.add()
        idle.note_break()
        self.assertIsNone(self.take())

    def test_forks_find_each_idle_session(self):
        session = self.add()
        self.assertIn(session, idle.all_idle())
