"""What a worker holds, and when its claimer is woken."""

import threading

from django.test import SimpleTestCase

from django_nobroker.conf import QueueOptions
from django_nobroker.models import Job
from django_nobroker.worker.jobs.claimed import ClaimedJob, LeaseState, Phase
from django_nobroker.worker.jobs.claimed_jobs import ClaimedJobs
from django_nobroker.worker.jobs.task_handlers import Handler
from tests.support.workbench import end_attempt

LONG_AGO, NEVER = 0.0, float("inf")


def claimed(pk, *, fence=1, deadline=NEVER):
    job = Job(id=pk, queue="default", payload_text="{}", fence=fence)
    return ClaimedJob(job, Handler.of(print), QueueOptions(), deadline=deadline)


class ClaimedJobTests(SimpleTestCase):
    def test_lease_lapses_at_its_deadline(self):
        self.assertFalse(claimed(1).lapsed)
        self.assertTrue(claimed(1, deadline=LONG_AGO).lapsed)

    def test_lease_lapses_when_it_is_lost(self):
        one = claimed(1)
        one.lose()
        self.assertTrue(one.lapsed)
        self.assertTrue(one.job.lease_lost)

    def test_a_committed_ack_is_never_lost(self):
        one = claimed(1)
        one.mark_settled()
        one.lose()
        one.mark_locked(False)
        self.assertIs(one.lease, LeaseState.SETTLED)

    def test_an_ended_job_stays_ended(self):
        one = claimed(1)
        self.assertTrue(one.end())
        one.wait_again(Phase.WAITING)
        one.end_time_limit()
        self.assertEqual((one.begin(), one.end(), one.phase), (False, False, Phase.ENDED))


class ClaimedJobsTests(SimpleTestCase):
    def setUp(self):
        self.wakes = 0
        self.claimed_jobs = ClaimedJobs(1, self.wake)

    def wake(self):
        self.wakes += 1

    def test_claimed_and_unfinished_jobs_are_counted(self):
        first, second = claimed(1), claimed(2)
        self.claimed_jobs.add([first, second])
        self.assertEqual((len(self.claimed_jobs), self.claimed_jobs.unfinished), (2, 2))
        end_attempt(self.claimed_jobs, first)
        self.assertEqual((len(self.claimed_jobs), self.claimed_jobs.unfinished), (2, 1))
        self.assertIs(first.phase, Phase.ENDED)
        self.claimed_jobs.remove([first])
        self.assertEqual(self.claimed_jobs.all(), [second])

    def test_job_is_always_found_while_being_set_aside(self):
        one = claimed(1)
        self.claimed_jobs.add([one])
        answers = []
        ask = threading.Thread(target=lambda: answers.append(self.claimed_jobs.has_lease(one.job)))

        class Asked(dict):
            def pop(self, *args):
                found = super().pop(*args)
                ask.start()
                # Without an answer as long as the change goes on.
                ask.join(0.1)
                return found

        self.claimed_jobs._jobs = Asked(self.claimed_jobs._jobs)
        self.claimed_jobs.set_aside(one)
        ask.join()
        self.assertEqual(answers, [True])

    def test_removing_a_job_twice_is_harmless(self):
        isolated = claimed(1)
        self.claimed_jobs.add([isolated], isolated=True)
        self.claimed_jobs.remove([isolated])
        self.claimed_jobs.remove([isolated])
        self.assertFalse(self.claimed_jobs.has_isolated)
        self.claimed_jobs.add([claimed(2)], isolated=True)
        self.assertTrue(self.claimed_jobs.has_isolated)

    def test_isolated_job_counts_until_it_is_settled(self):
        isolated = claimed(1)
        self.claimed_jobs.add([isolated], isolated=True)
        end_attempt(self.claimed_jobs, isolated)
        self.assertTrue(self.claimed_jobs.has_isolated)
        self.claimed_jobs.remove([isolated])
        self.assertFalse(self.claimed_jobs.has_isolated)

    def test_job_set_aside_blocks_nothing_and_keeps_its_lease(self):
        stuck = claimed(1)
        self.claimed_jobs.add([stuck], isolated=True)
        end_attempt(self.claimed_jobs, stuck)
        self.assertTrue(self.claimed_jobs.set_aside(stuck))
        self.assertFalse(self.claimed_jobs.set_aside(stuck))
        self.assertEqual((len(self.claimed_jobs), self.claimed_jobs.has_isolated), (0, False))
        self.assertEqual(
            (self.claimed_jobs.all(), self.claimed_jobs.has_lease(stuck.job)), ([stuck], True)
        )
        self.claimed_jobs.remove([stuck])
        self.assertEqual(
            (self.claimed_jobs.all(), self.claimed_jobs.has_lease(stuck.job)), ([], False)
        )

    def test_claimer_is_woken_at_the_low_watermark(self):
        jobs = [claimed(pk) for pk in range(4)]
        self.claimed_jobs.add(jobs)
        self.claimed_jobs._wake_at = 2
        end_attempt(self.claimed_jobs, jobs[0])
        self.assertEqual(self.wakes, 0)
        end_attempt(self.claimed_jobs, jobs[1])
        self.assertEqual(self.wakes, 1)

    def test_claimer_is_woken_when_an_awaited_job_is_settled(self):
        jobs = [claimed(1), claimed(2)]
        self.claimed_jobs.add(jobs)
        self.claimed_jobs.remove(jobs[:1])
        self.assertEqual(self.wakes, 0)
        self.claimed_jobs._wake_when_settled = True
        self.claimed_jobs.remove(jobs[1:])
        self.assertEqual(self.wakes, 1)

    def test_is_stalled_while_jobs_run_and_none_ends(self):
        self.assertFalse(self.claimed_jobs.is_stalled(-1))
        one = claimed(1)
        self.claimed_jobs.add([one])
        self.assertTrue(self.claimed_jobs.is_stalled(-1))
        self.assertFalse(self.claimed_jobs.is_stalled(3600))
        end_attempt(self.claimed_jobs, one)
        self.assertFalse(self.claimed_jobs.is_stalled(-1))

    def test_releasing_an_unstarted_job_does_not_end_a_stall(self):
        slow, waiting, quick = claimed(1), claimed(2), claimed(3)
        self.claimed_jobs.add([slow, waiting, quick])
        slow.begin()
        quick.begin()
        self.claimed_jobs._moved_at -= 3600
        self.assertEqual(self.claimed_jobs.withdraw(), [waiting])
        self.assertTrue(self.claimed_jobs.is_stalled(60))
        end_attempt(self.claimed_jobs, quick)
        self.assertFalse(self.claimed_jobs.is_stalled(60))

    def test_longest_wait_is_that_of_the_oldest_unstarted_job(self):
        self.assertEqual(self.claimed_jobs.longest_wait(), 0.0)
        jobs = [claimed(pk) for pk in range(4)]
        for number, one in enumerate(jobs):
            one.since -= 3600 * (4 - number)
        self.claimed_jobs.add(jobs)
        self.assertGreater(self.claimed_jobs.longest_wait(), 4 * 3600)
        jobs[0].begin()
        end_attempt(self.claimed_jobs, jobs[1])
        self.assertLess(self.claimed_jobs.longest_wait(), 3 * 3600)
        self.assertGreater(self.claimed_jobs.longest_wait(), 2 * 3600)
        self.claimed_jobs.remove(jobs[:3])
        jobs[3].begin()
        self.assertEqual(self.claimed_jobs.longest_wait(), 0.0)

    def test_two_leases_of_one_job_are_tracked_separately(self):
        older, newer = claimed(1, fence=1), claimed(1, fence=3)
        for one in (older, newer):
            self.claimed_jobs.add([one])
        self.assertEqual(self.claimed_jobs.all(), [older, newer])
        self.assertEqual(
            (older.lease is LeaseState.LOST, newer.lease is LeaseState.LOST), (True, False)
        )
        self.claimed_jobs.remove([older])
        self.assertEqual(self.claimed_jobs.all(), [newer])

    def test_mark_lapsed_returns_each_expired_lease_once(self):
        lapsed = claimed(1, deadline=LONG_AGO)
        self.claimed_jobs.add([lapsed, claimed(2)])
        self.assertEqual(self.claimed_jobs.mark_lapsed(), [lapsed])
        self.assertTrue(lapsed.job.lease_lost)
        # The database has not said so yet: it may be renewed after all.
        self.assertIs(lapsed.lease, LeaseState.HELD)
        self.assertEqual(self.claimed_jobs.mark_lapsed(), [])
