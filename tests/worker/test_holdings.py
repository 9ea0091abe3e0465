"""What a worker holds, and when its claimer is woken."""

import threading

from django.test import SimpleTestCase

from django_nobroker.conf import QueueOptions
from django_nobroker.models import Job
from django_nobroker.worker.claimed import Held, Holdings, Lease, Phase
from django_nobroker.worker.execution.handlers import Handler
from tests.workbench import end_attempt

LONG_AGO, NEVER = 0.0, float("inf")


def held(pk, *, fence=1, deadline=NEVER):
    job = Job(id=pk, queue="default", payload_text="{}", fence=fence)
    return Held(job, Handler.of(print), QueueOptions(), deadline=deadline)


class HeldTests(SimpleTestCase):
    def test_lapses_with_its_deadline(self):
        self.assertFalse(held(1).lapsed)
        self.assertTrue(held(1, deadline=LONG_AGO).lapsed)

    def test_lapses_when_it_is_lost(self):
        one = held(1)
        one.lose()
        self.assertTrue(one.lapsed)
        self.assertTrue(one.job.lease_lost)

    def test_a_committed_ack_is_never_lost(self):
        one = held(1)
        one.mark_settled()
        one.lose()
        one.mark_locked(False)
        self.assertIs(one.lease, Lease.SETTLED)

    def test_an_ended_job_stays_ended(self):
        one = held(1)
        self.assertTrue(one.end())
        one.pause(Phase.WAITING)
        one.stop()
        self.assertEqual((one.begin(), one.end(), one.phase), (False, False, Phase.ENDED))


class HoldingsTests(SimpleTestCase):
    def setUp(self):
        self.wakes = 0
        self.holdings = Holdings(self.wake)

    def wake(self):
        self.wakes += 1

    def test_counts_what_is_held_and_what_is_unfinished(self):
        first, second = held(1), held(2)
        self.holdings.add([first, second])
        self.assertEqual((len(self.holdings), self.holdings.unfinished), (2, 2))
        end_attempt(self.holdings, first)
        self.assertEqual((len(self.holdings), self.holdings.unfinished), (2, 1))
        self.assertIs(first.phase, Phase.ENDED)
        self.holdings.remove([first])
        self.assertEqual(self.holdings.all(), [second])

    def test_a_job_that_is_set_aside_is_known_at_every_moment(self):
        one = held(1)
        self.holdings.add([one])
        answers = []
        ask = threading.Thread(target=lambda: answers.append(self.holdings.has_lease(one.job)))

        class Asked(dict):
            def pop(self, *args):
                found = super().pop(*args)
                ask.start()
                # Without an answer as long as the change goes on.
                ask.join(0.1)
                return found

        self.holdings._held = Asked(self.holdings._held)
        self.holdings.set_aside(one)
        ask.join()
        self.assertEqual(answers, [True])

    def test_settling_twice_is_settling_once(self):
        solo = held(1)
        self.holdings.add([solo], solo=True)
        self.holdings.remove([solo])
        self.holdings.remove([solo])
        self.assertFalse(self.holdings.has_solo)
        self.holdings.add([held(2)], solo=True)
        self.assertTrue(self.holdings.has_solo)

    def test_a_suspect_is_one_until_it_is_settled(self):
        solo = held(1)
        self.holdings.add([solo], solo=True)
        end_attempt(self.holdings, solo)
        self.assertTrue(self.holdings.has_solo)
        self.holdings.remove([solo])
        self.assertFalse(self.holdings.has_solo)

    def test_nothing_waits_for_what_is_set_aside_and_it_is_still_held(self):
        stuck = held(1)
        self.holdings.add([stuck], solo=True)
        end_attempt(self.holdings, stuck)
        self.assertTrue(self.holdings.set_aside(stuck))
        self.assertFalse(self.holdings.set_aside(stuck))
        self.assertEqual((len(self.holdings), self.holdings.has_solo), (0, False))
        self.assertEqual((self.holdings.all(), self.holdings.has_lease(stuck.job)), ([stuck], True))
        self.holdings.remove([stuck])
        self.assertEqual((self.holdings.all(), self.holdings.has_lease(stuck.job)), ([], False))

    def test_wakes_the_claimer_at_its_mark(self):
        jobs = [held(pk) for pk in range(4)]
        self.holdings.add(jobs)
        self.holdings.wake_at = 2
        end_attempt(self.holdings, jobs[0])
        self.assertEqual(self.wakes, 0)
        end_attempt(self.holdings, jobs[1])
        self.assertEqual(self.wakes, 1)

    def test_wakes_the_claimer_that_waits_for_a_settled_job(self):
        jobs = [held(1), held(2)]
        self.holdings.add(jobs)
        self.holdings.remove(jobs[:1])
        self.assertEqual(self.wakes, 0)
        self.holdings.wake_when_settled = True
        self.holdings.remove(jobs[1:])
        self.assertEqual(self.wakes, 1)

    def test_stalls_while_jobs_run_and_none_ends(self):
        self.assertFalse(self.holdings.is_stalled(-1))
        one = held(1)
        self.holdings.add([one])
        self.assertTrue(self.holdings.is_stalled(-1))
        self.assertFalse(self.holdings.is_stalled(3600))
        end_attempt(self.holdings, one)
        self.assertFalse(self.holdings.is_stalled(-1))

    def test_one_that_is_given_back_unstarted_is_no_end_of_a_stall(self):
        slow, waiting, quick = held(1), held(2), held(3)
        self.holdings.add([slow, waiting, quick])
        slow.begin()
        quick.begin()
        self.holdings._moved_at -= 3600
        self.assertEqual(self.holdings.withdraw(), [waiting])
        self.assertTrue(self.holdings.is_stalled(60))
        end_attempt(self.holdings, quick)
        self.assertFalse(self.holdings.is_stalled(60))

    def test_the_longest_wait_is_that_of_the_first_that_is_still_to_be_started(self):
        self.assertEqual(self.holdings.longest_wait(), 0.0)
        jobs = [held(pk) for pk in range(4)]
        for number, one in enumerate(jobs):
            one.since -= 3600 * (4 - number)
        self.holdings.add(jobs)
        self.assertGreater(self.holdings.longest_wait(), 4 * 3600)
        jobs[0].begin()
        end_attempt(self.holdings, jobs[1])
        self.assertLess(self.holdings.longest_wait(), 3 * 3600)
        self.assertGreater(self.holdings.longest_wait(), 2 * 3600)
        self.holdings.remove(jobs[:3])
        jobs[3].begin()
        self.assertEqual(self.holdings.longest_wait(), 0.0)

    def test_two_leases_of_one_job_are_held_side_by_side(self):
        older, newer = held(1, fence=1), held(1, fence=3)
        for one in (older, newer):
            self.holdings.add([one])
        self.assertEqual(self.holdings.all(), [older, newer])
        self.assertEqual((older.lease is Lease.LOST, newer.lease is Lease.LOST), (True, False))
        self.holdings.remove([older])
        self.assertEqual(self.holdings.all(), [newer])

    def test_names_once_what_has_run_out(self):
        lapsed = held(1, deadline=LONG_AGO)
        self.holdings.add([lapsed, held(2)])
        self.assertEqual(self.holdings.mark_lapsed(), [lapsed])
        self.assertTrue(lapsed.job.lease_lost)
        # The database has not said so yet: it may be renewed after all.
        self.assertIs(lapsed.lease, Lease.HELD)
        self.assertEqual(self.holdings.mark_lapsed(), [])
